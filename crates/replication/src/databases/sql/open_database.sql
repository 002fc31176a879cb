-- Whether the database has its contents and, as a result of this call, its properties; and whether changes are in quarantine.
select has_contents and not exists (select from synapsedb.settle_globals(false, true) where kind = 'database'),
    exists (select from synapsedb.quarantine)
from synapsedb.additional_database
