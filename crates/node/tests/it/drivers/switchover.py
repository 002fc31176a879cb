"""Uses one connection before and after the command in SWITCHOVER. The argument names the driver."""

import asyncio
import os
import subprocess
import sys

INSERT = "insert into moves (note) values (%s) returning id"
SELECT = "select note from moves where id = %s"
# More executions than any driver needs to prepare a statement.
REPETITIONS = 8


def switch_over():
    subprocess.run(os.environ["SWITCHOVER"].split("\n"), check=True, stdout=subprocess.DEVNULL)


def use_db_api(connection):
    for _ in range(REPETITIONS):
        with connection.cursor() as cursor:
            cursor.execute(INSERT, ["python"])
            cursor.execute(SELECT, cursor.fetchone())
            assert cursor.fetchone() == ("python",)
        connection.commit()


def run_db_api(name):
    connection = __import__(name).connect("")
    use_db_api(connection)
    switch_over()
    use_db_api(connection)


async def run_asyncpg():
    import asyncpg

    async def use():
        for _ in range(REPETITIONS):
            async with pool.acquire() as connection, connection.transaction():
                key = await connection.fetchval(INSERT % "$1", "asyncpg")
                assert await connection.fetchval(SELECT % "$1", key) == "asyncpg"
                logins.add(connection.get_server_pid())

    pool, logins = await asyncpg.create_pool(min_size=1, max_size=1), set()
    await use()
    await asyncio.to_thread(switch_over)
    await use()
    assert len(logins) == 1


def run_django():
    import django
    from django.conf import settings
    from django.db import connection, models, transaction

    database = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
    settings.configure(DATABASES={"default": database}, USE_TZ=True)
    django.setup()

    class Move(models.Model):
        id = models.BigAutoField(primary_key=True)
        note = models.TextField()

        class Meta:
            app_label = "moves"
            db_table = "moves"

    def use():
        with transaction.atomic():
            key = Move.objects.create(note="django").pk
        assert Move.objects.get(pk=key).note == "django"
        return connection.connection

    first = use()
    switch_over()
    assert use() is first


if sys.argv[1] == "asyncpg":
    asyncio.run(run_asyncpg())
elif sys.argv[1] == "django":
    run_django()
else:
    run_db_api(sys.argv[1])
print("survived")
