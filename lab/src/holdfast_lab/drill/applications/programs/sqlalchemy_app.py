"""The application with SQLAlchemy's ORM and psycopg."""

import asyncio
import time

from sqlalchemy import create_engine, insert
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from holdfast_lab.drill.applications.programs.serving import serve

# begin pool
engine = create_engine("postgresql+psycopg://", pool_size=3, pool_timeout=35)
# end pool


class _Model(DeclarativeBase):
    pass


class _Account(_Model):
    __tablename__ = "accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    writes: Mapped[int]
    balance: Mapped[int]


class _Order(_Model):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    account_id: Mapped[int]
    request: Mapped[int]


class _Item(_Model):
    __tablename__ = "items"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int]
    request: Mapped[int]


class _Payment(_Model):
    __tablename__ = "payments"
    request: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    account_id: Mapped[int]
    balance: Mapped[int]


def _handle(kind: str, request: int, account_id: int, pause_s: float) -> int:
    if kind == "read":
        with Session(engine) as session:
            return session.get_one(_Account, account_id).writes
    if kind == "insert":
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            statement = insert(_Order).values(account_id=account_id, request=request).returning(_Order.id)
            return connection.execute(statement).scalar_one()
    with Session(engine) as session, session.begin():
        account = session.get_one(_Account, account_id)
        if kind == "order":
            order = _Order(account_id=account.id, request=request)
            session.add(order)
            session.flush()
            time.sleep(pause_s)
            session.add(_Item(order_id=order.id, request=request))
            return order.id
        balance = account.balance
        account.balance = _Account.balance + 1
        session.flush()
        time.sleep(pause_s)
        session.add(_Payment(account_id=account_id, request=request, balance=balance))
        return balance


if __name__ == "__main__":
    asyncio.run(serve(lambda *request: asyncio.to_thread(_handle, *request), SQLAlchemyError))
