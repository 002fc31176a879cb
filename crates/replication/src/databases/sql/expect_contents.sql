-- The defaults of a database that was created on another node are not changes to be replicated.
select synapsedb.agree_global(kind, name, definition, '{}', object) from synapsedb.globals_now()
