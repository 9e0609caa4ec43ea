"""Products and orders."""

import uuid
from datetime import datetime
from typing import Any, ClassVar

from sqlalchemy import BigInteger, CheckConstraint, DateTime, ForeignKey, Text, func, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

PRODUCTS = 1000
"""The sample products have the ids 1 to `PRODUCTS`."""
INITIAL_STOCK = 1_000_000


class Base(DeclarativeBase):
    """Base class of all tables."""

    type_annotation_map: ClassVar[dict[Any, Any]] = {str: Text, int: BigInteger, datetime: DateTime(timezone=True)}


class Product(Base):
    """A product and the number of units that remain for sale."""

    __tablename__ = "products"
    __table_args__ = (CheckConstraint("stock >= 0"),)

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    description: Mapped[str] = mapped_column(server_default="")
    price_cents: Mapped[int]
    stock: Mapped[int]
    version: Mapped[int] = mapped_column(server_default="1")
    created_xid: Mapped[int] = mapped_column(server_default=text("pg_current_xact_id()::text::bigint"), index=True)
    """The transaction that inserted the row, by which `product_filter` finds new products."""

    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


class Order(Base):
    """An accepted order.

    `request_key` is deliberately not unique: it lets an audit count the orders that one request has created.
    """

    __tablename__ = "orders"
    __mapper_args__ = {"eager_defaults": False}  # noqa: RUF012

    id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    customer: Mapped[str] = mapped_column(index=True)
    request_key: Mapped[str | None]
    total_cents: Mapped[int]
    created_at: Mapped[datetime] = mapped_column(server_default=func.now())
    items: Mapped[list[OrderItem]] = relationship(lazy="raise")


class OrderItem(Base):
    """The units of one product in an order."""

    __tablename__ = "order_items"

    order_id: Mapped[uuid.UUID] = mapped_column(ForeignKey("orders.id"), primary_key=True)
    product_id: Mapped[int] = mapped_column(ForeignKey("products.id"), primary_key=True)
    quantity: Mapped[int]
