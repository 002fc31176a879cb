"""Stores the tasks of each tenant on two nodes. All nodes keep the tenants and the projects."""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("tracker", "0001_initial")]

    operations = [
        migrations.RunSQL("select synapsedb.distribute('tracker_project', 'tenant_id')"),
        migrations.RunSQL("select synapsedb.distribute('tracker_task', 'tenant_id', replicas => 2)"),
    ]
