"""Runs Django's test runner in two processes, each with a clone of the test database. Argument: the database URL."""

import sys
from urllib.parse import urlparse

import django
from django.conf import settings
from django.contrib.auth import get_user_model
from django.db import connection
from django.test import TestCase, TransactionTestCase
from django.test.runner import DiscoverRunner

url = urlparse(sys.argv[1])
login = {"USER": url.username, "PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port}
database = {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:], **login}
applications = ["django.contrib.contenttypes", "django.contrib.auth"]
settings.configure(INSTALLED_APPS=applications, DATABASES={"default": database})
django.setup()


class Checks:
    """What both kinds of test case check."""

    def test_clone_is_replicated(self):
        get_user_model().objects.create(username="first")
        self.assertEqual(get_user_model().objects.count(), 1)
        with connection.cursor() as cursor:
            cursor.execute("select current_database(), count(*) from synapsedb.node")
            name, nodes = cursor.fetchone()
        self.assertRegex(name, r"^test_synapsedb_[12]$")
        self.assertEqual(nodes, 1)
        self.assertEqual(connection.connection.notices, [])


class RolledBack(Checks, TestCase):
    pass


class Committed(Checks, TransactionTestCase):
    pass


sys.exit(DiscoverRunner(parallel=2, interactive=False).run_tests(["__main__"]))
