"""Does a day's work for each of twelve tenants, and prints a report across all of them."""

import time
from collections.abc import Callable
from functools import partial

from django.core.management.base import BaseCommand
from django.db import OperationalError, transaction
from django.db.models import Count, F, Q, Sum
from tracker.models import Comment, Member, Project, Task, Tenant

RETRY_SECONDS = 60


def run_transaction(action: Callable[[], None]) -> None:
    """Retries after a serialization failure, which a sharded database can report at any isolation level."""
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            with transaction.atomic():
                return action()
        except OperationalError as error:
            if error.__cause__.diag.sqlstate != "40001" or time.monotonic() > deadline:
                raise
        time.sleep(0.1)


def plan(tenant_name: str) -> None:
    tenant, _ = Tenant.objects.get_or_create(name=tenant_name)
    member, _ = Member.objects.get_or_create(tenant=tenant, name="Kim")
    project = Project.objects.create(tenant=tenant, name=f"Day {tenant.project_set.count() + 1}")
    Task.objects.bulk_create(
        Task(tenant=tenant, project=project, title=f"{project.name}: {step}", priority=priority, assignee=member)
        for priority, step in enumerate(["design", "build", "polish"])
    )


def discuss(tenant_name: str) -> None:
    for task in Tenant.objects.get(name=tenant_name).task_set.filter(is_done=False, priority__gt=0):
        Comment.objects.create(task=task, text="Is this needed?")


def finish(tenant_name: str) -> None:
    tasks = Tenant.objects.get(name=tenant_name).task_set
    task = tasks.select_for_update().filter(is_done=False).earliest("priority", "id")
    task.is_done, task.minutes = True, F("minutes") + 30
    task.save()
    tasks.filter(title__iendswith="POLISH").delete()


class Command(BaseCommand):
    help = __doc__

    def handle(self, **_options: object) -> None:
        for number in range(1, 13):
            for step in (plan, discuss, finish):
                run_transaction(partial(step, f"tenant {number}"))
        run_transaction(self.report)

    def report(self) -> None:
        done = Count("id", filter=Q(is_done=True))
        totals = Task.objects.aggregate(tasks=Count("*"), done=done, minutes=Sum("minutes"))
        totals["comments"] = Comment.objects.filter(task__is_done=False).count()
        self.stdout.write(", ".join(f"{count} {name}" for name, count in totals.items()))
