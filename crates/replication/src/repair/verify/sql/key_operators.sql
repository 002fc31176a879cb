-- For each primary key column of table $1.$2: the cast of its operands, and its operators <, <=, = and >, which are null for an
-- index without an order.
select synapsedb.index_cast(indexrelid, place), synapsedb.index_operator(indexrelid, place, '<'),
    synapsedb.index_operator(indexrelid, place, '<='), synapsedb.index_operator(indexrelid, place, '='),
    synapsedb.index_operator(indexrelid, place, '>')
from pg_catalog.pg_index, pg_catalog.generate_series(1, indnkeyatts) as place
where indrelid = synapsedb.relation_oid($1, $2) and indisprimary
order by place
