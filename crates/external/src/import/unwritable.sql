-- The tables of publication $1 whose updates fail because they are published. $2 optionally selects one table. Locks no table.
select array(
    select c.oid::regclass::text
    from pg_publication p join pg_publication_rel on prpubid = p.oid join pg_class c on c.oid = prrelid
    left join pg_index on indrelid = c.oid and indisvalid and indimmediate
        and case relreplident when 'd' then indisprimary when 'i' then indisreplident end
    where pubname = $1 and ($2::text is null or c.oid = $2::text::regclass)
        and (relreplident <> 'f' and indrelid is null
            or current_setting('server_version_num')::integer >= 180000 and exists (
                select from pg_attribute where attrelid = c.oid and attgenerated <> '' and not attisdropped
                    and (relreplident = 'f' or attnum = any (indkey[0:indnkeyatts - 1])))))
