-- For each primary key column of table $1.$2: the cast of its operands, its operators <, <=, = and >, which are null for an
-- index without an order, and its type as the target of a cast from text.
select synapsedb.index_cast(indexrelid, place), synapsedb.index_operator(indexrelid, place, '<'),
    synapsedb.index_operator(indexrelid, place, '<='), synapsedb.index_operator(indexrelid, place, '='),
    synapsedb.index_operator(indexrelid, place, '>'),
    (select synapsedb.input_type(atttypid, atttypmod) from pg_catalog.pg_attribute where (attrelid, attnum) = (indrelid, indkey[place - 1]))
from pg_catalog.pg_index, pg_catalog.generate_series(1, indnkeyatts) as place
where indrelid = synapsedb.relation_oid($1, $2) and indisprimary
order by place
