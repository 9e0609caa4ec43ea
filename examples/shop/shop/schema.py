"""Creation of the tables and of the sample products."""

import psycopg.conninfo
from procrastinate.schema import SchemaManager
from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import holdfast_client
from shop.models import INITIAL_STOCK, PRODUCTS, Base
from shop.modules import collect

_LIBRARY_TABLES = ("holdfast_client.keys", "holdfast_client.leases", "procrastinate_jobs", "procrastinate_workers")
_SEED = text("""
    INSERT INTO products (id, name, description, price_cents, stock)
    SELECT id, 'Product ' || id, 'Description of product ' || id, 500 + id, :stock
    FROM generate_series(1, :products) id
    ON CONFLICT DO NOTHING
""")


async def create(dsn: str, *, empty: bool = False) -> None:
    """Create the missing tables and sample products in one transaction. With `empty`, delete all rows first."""
    setups = collect("setup")
    engine = create_async_engine(
        "postgresql+psycopg://", connect_args=psycopg.conninfo.conninfo_to_dict(dsn), poolclass=NullPool
    )
    async with AsyncSession(engine) as session, session.begin():
        connection = await session.connection()
        driver = (await connection.get_raw_connection()).driver_connection
        assert driver is not None
        await connection.run_sync(Base.metadata.create_all)
        await driver.execute(holdfast_client.SCHEMA_SQL)
        if not await session.scalar(text("SELECT to_regclass('procrastinate_jobs')")):
            await driver.execute(SchemaManager.get_schema())
        if empty:
            await driver.execute(f"TRUNCATE {', '.join([*Base.metadata.tables, *_LIBRARY_TABLES])} CASCADE")
        await session.execute(_SEED, {"products": PRODUCTS, "stock": INITIAL_STOCK})
        for setup in setups:
            await setup(session)


async def reset(dsn: str) -> None:
    """Return the database to its initial contents, deleting all orders and jobs."""
    await create(dsn, empty=True)
