-- Moves every sequence into a range of this node, above the values that the copied node has used or is about to use,
-- the reservations of all nodes, and the last values of an earlier incarnation of this node. If the latter are unknown,
-- a whole round of blocks is skipped, because a reservation never lags by more than that.
do $reseat$
declare
    me synapsedb.node := (select n from synapsedb.node n);
    copied integer := (select node from synapsedb.inherited order by before_xid desc limit 1);
    -- A node with an ID above 16 has the share of a removed node.
    told boolean := (select known or me.incarnation = 1 and me.node <= 16 from pg_temp.seed_known);
    s record;
    definition pg_catalog.pg_sequence;
    length numeric;
    top numeric;
    first bigint;
begin
    for s in
        select q.seqrelid, q.seqincrement, pg_catalog.sign(q.seqincrement) as way, coalesce(k.creator, copied, 1) as creator, k.high,
            g.last_value as given, n.nspname, c.relname
        from pg_catalog.pg_sequence q
        join pg_catalog.pg_class c on c.oid = q.seqrelid and c.relpersistence = 'p'
        join pg_catalog.pg_namespace n on n.oid = c.relnamespace and n.nspname not in ('synapsedb', 'pg_catalog')
        left join synapsedb.sequence k on k.sequence = q.seqrelid
        left join pg_temp.seed_given g on g.sequence = q.seqrelid
    loop
        select * into definition from pg_catalog.pg_sequence where seqrelid = s.seqrelid;
        length := synapsedb.block_length(definition, me.sequence_stride);
        continue when length is null;
        execute pg_catalog.format('select last_value from %s', s.seqrelid::pg_catalog.regclass) into top;
        select s.way * max(s.way * value) into top from (
            -- The first round belongs to the creator, except for the shares of other members.
            values (top), (s.high), (s.given), (definition.seqstart + (me.sequence_stride * length - 1) * s.seqincrement)
            union all
            select t.upto from synapsedb.sequence_taken t where (t.schema_name, t.sequence_name) = (s.nspname, s.relname)
        ) taken (value);
        if not told then
            top := top + me.sequence_stride * length * s.seqincrement;
        end if;
        first := synapsedb.own_block_above(definition, s.creator, top, length);
        if first is null then
            insert into pg_temp.seed_short values (s.seqrelid);
            continue;
        end if;
        perform synapsedb.begin_block(definition, s.creator, first, length);
    end loop;
end
$reseat$;
delete from synapsedb.ddl
