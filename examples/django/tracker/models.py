"""The models contain nothing that is specific to SynapseDB."""

from django.db import models
from django.db.models.functions import Lower


class Tenant(models.Model):
    name = models.CharField(max_length=50, unique=True)


class Project(models.Model):
    tenant = models.ForeignKey(Tenant, on_delete=models.CASCADE)
    name = models.CharField(max_length=50)


class Member(models.Model):
    tenant = models.ForeignKey(Tenant, on_delete=models.CASCADE)
    name = models.CharField(max_length=50)


class Task(models.Model):
    tenant = models.ForeignKey(Tenant, on_delete=models.CASCADE)
    project = models.ForeignKey(Project, on_delete=models.CASCADE)
    title = models.CharField(max_length=200)
    minutes = models.BigIntegerField(default=0)
    is_done = models.BooleanField(default=False)
    priority = models.PositiveSmallIntegerField(default=3)
    assignee = models.ForeignKey(Member, null=True, on_delete=models.SET_NULL)

    class Meta:
        constraints = (
            models.UniqueConstraint(fields=["tenant", "title"], name="task_unique_title"),
            models.CheckConstraint(check=models.Q(minutes__gte=0), name="task_valid_minutes"),
        )
        indexes = (
            models.Index(fields=["tenant", "priority"], condition=models.Q(is_done=False), name="task_open"),
            models.Index(Lower("title"), name="task_lower_title"),
        )


class Comment(models.Model):
    task = models.ForeignKey(Task, on_delete=models.CASCADE)
    text = models.TextField()
