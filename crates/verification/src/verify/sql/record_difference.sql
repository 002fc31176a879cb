-- Records a difference of kind $3 in table $1.$2. A mere warning does not end a suspicion.
insert into synapsedb.table_difference as known (relation, kind)
select relation, $3::text from synapsedb.relation_oid($1, $2) as relation where relation is not null
on conflict (relation) do update set kind = case known.kind when 'corrupt' then known.kind else excluded.kind end,
    found_at = excluded.found_at
where known.kind = 'different' or excluded.kind <> 'different'
