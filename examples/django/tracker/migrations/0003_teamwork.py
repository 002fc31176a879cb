import django.db.models.deletion
import django.db.models.functions.text
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("tracker", "0002_shard"),
    ]

    operations = [
        migrations.CreateModel(
            name="Comment",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("text", models.TextField()),
            ],
        ),
        migrations.CreateModel(
            name="Member",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("name", models.CharField(max_length=50)),
            ],
        ),
        migrations.AddField(
            model_name="task",
            name="priority",
            field=models.PositiveSmallIntegerField(default=3),
        ),
        migrations.AlterField(
            model_name="task",
            name="minutes",
            field=models.BigIntegerField(null=True),
        ),
        migrations.AlterField(
            model_name="task",
            name="title",
            field=models.CharField(max_length=200),
        ),
        migrations.AddIndex(
            model_name="task",
            index=models.Index(condition=models.Q(("is_done", False)), fields=["tenant", "priority"], name="task_open"),
        ),
        migrations.AddIndex(
            model_name="task",
            index=models.Index(django.db.models.functions.text.Lower("title"), name="task_lower_title"),
        ),
        migrations.AddConstraint(
            model_name="task",
            constraint=models.UniqueConstraint(fields=("tenant", "title"), name="task_unique_title"),
        ),
        migrations.AddConstraint(
            model_name="task",
            constraint=models.CheckConstraint(check=models.Q(("minutes__gte", 0)), name="task_valid_minutes"),
        ),
        migrations.AddField(
            model_name="member",
            name="tenant",
            field=models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, to="tracker.tenant"),
        ),
        migrations.AddField(
            model_name="comment",
            name="task",
            field=models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, to="tracker.task"),
        ),
        migrations.AddField(
            model_name="task",
            name="assignee",
            field=models.ForeignKey(null=True, on_delete=django.db.models.deletion.SET_NULL, to="tracker.member"),
        ),
    ]
