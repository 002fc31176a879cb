from django.db import migrations, models


class Migration(migrations.Migration):
    # Django replaces the nulls and then sets NOT NULL. The other nodes can validate only committed rows.
    atomic = False

    dependencies = [
        ("tracker", "0003_teamwork"),
    ]

    operations = [
        migrations.AlterField(
            model_name="task",
            name="minutes",
            field=models.BigIntegerField(default=0),
        ),
    ]
