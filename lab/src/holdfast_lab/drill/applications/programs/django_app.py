"""The application with Django's ORM and psycopg's pool."""

import asyncio
import os
import time

import django
from django.conf import settings
from django.db import Error, close_old_connections, models, transaction

from holdfast_lab.drill.applications.programs.serving import serve

# begin pool
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        "OPTIONS": {"pool": {"min_size": 3, "max_size": 3, "timeout": 35}},
    }
}
# end pool
settings.configure(DATABASES=DATABASES)
django.setup()


class _Account(models.Model):  # type: ignore[misc]
    writes = models.IntegerField()
    balance = models.IntegerField()

    class Meta:
        app_label = "drill"
        db_table = "accounts"


class _Order(models.Model):  # type: ignore[misc]
    account = models.ForeignKey(_Account, models.PROTECT)
    request = models.IntegerField()

    class Meta:
        app_label = "drill"
        db_table = "orders"


class _Item(models.Model):  # type: ignore[misc]
    order = models.ForeignKey(_Order, models.PROTECT)
    request = models.IntegerField()

    class Meta:
        app_label = "drill"
        db_table = "items"


class _Payment(models.Model):  # type: ignore[misc]
    account = models.ForeignKey(_Account, models.PROTECT)
    request = models.IntegerField(primary_key=True)
    balance = models.IntegerField()

    class Meta:
        app_label = "drill"
        db_table = "payments"


def _handle(kind: str, request: int, account_id: int, pause_s: float) -> int:
    try:
        if kind == "read":
            return int(_Account.objects.get(pk=account_id).writes)
        if kind == "insert":
            return int(_Order.objects.create(account_id=account_id, request=request).pk)
        with transaction.atomic():
            account = _Account.objects.get(pk=account_id)
            if kind == "order":
                order = _Order.objects.create(account=account, request=request)
                time.sleep(pause_s)
                _Item.objects.create(order=order, request=request)
                return int(order.pk)
            _Account.objects.filter(pk=account_id).update(balance=models.F("balance") + 1)
            time.sleep(pause_s)
            _Payment.objects.create(account=account, request=request, balance=account.balance)
            return int(account.balance)
    finally:
        close_old_connections()  # as Django does after each HTTP request


if __name__ == "__main__":
    asyncio.run(serve(lambda *request: asyncio.to_thread(_handle, *request), Error))
