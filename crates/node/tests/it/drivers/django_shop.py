"""A small Django application that knows nothing about sharding. Arguments: the database URL, and `migrate` or `use`."""

import sys
from urllib.parse import urlparse

import django
from django.conf import settings
from django.core.management import call_command
from django.db import IntegrityError, OperationalError, connection, models, transaction

url = urlparse(sys.argv[1])
settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": url.path[1:],
            "USER": url.username,
            "PASSWORD": url.password,
            "HOST": url.hostname,
            "PORT": url.port,
        }
    },
)
django.setup()


class Customer(models.Model):
    email = models.EmailField(unique=True)
    balance = models.IntegerField(default=100)

    class Meta:
        app_label = "shop"


class Order(models.Model):
    customer = models.ForeignKey(Customer, on_delete=models.CASCADE)
    amount = models.IntegerField()

    class Meta:
        app_label = "shop"


def migrate():
    call_command("migrate", verbosity=0)
    with connection.schema_editor() as editor:
        editor.create_model(Customer)
        editor.create_model(Order)


def use():
    Customer.objects.all().delete()
    customers = [Customer.objects.get_or_create(email=f"{number % 9}@example.com")[0] for number in range(12)]
    try:
        Customer.objects.create(email="1@example.com")
    except IntegrityError:
        pass
    else:
        raise AssertionError("a duplicate address was accepted")
    for customer in customers:
        with transaction.atomic():
            locked = Customer.objects.select_for_update().get(pk=customer.pk)
            with transaction.atomic():
                order = Order.objects.create(customer=locked, amount=5)
            locked.balance -= order.amount
            locked.save()
        assert Order.objects.select_related("customer").get(pk=order.pk).customer.balance == locked.balance
    Order.objects.bulk_create(Order(customer=customer, amount=1) for customer in customers)
    with transaction.atomic():
        Order.objects.select_for_update(skip_locked=True).filter(amount=1).last().delete()
        Order.objects.update(amount=models.F("amount") * 2)
        connection.check_constraints()
    Order.objects.filter(customer=customers[5]).delete()
    customers[5].delete()
    assert sum(order.amount for order in Order.objects.iterator()) == 11 * 10 + 10 * 2
    assert Customer.objects.aggregate(total=models.Sum("balance")) == {"total": 8 * 100 - 11 * 5}


for attempts_left in reversed(range(5)):
    try:
        {"migrate": migrate, "use": use}[sys.argv[2]]()
        break
    except OperationalError as error:
        if not attempts_left or error.__cause__.pgcode != "40001":
            raise
