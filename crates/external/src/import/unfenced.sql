-- The tables of publication $1, and their partitioned parents, that lack the trigger of the same name.
select relation::regclass::text from (
    select unnest(prrelid || array(select pg_partition_ancestors(prrelid)::oid))
    from pg_publication_rel join pg_publication p on p.oid = prpubid where pubname = $1
    except select tgrelid from pg_trigger where tgname = $1) tables (relation)
