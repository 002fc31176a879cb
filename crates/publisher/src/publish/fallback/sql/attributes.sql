-- The attributes of table $1, including dropped ones.
select attname::text as name, atttypid as type_oid, atttypmod as type_modifier, attlen as bytes,
    case attalign when 'c' then 1 when 's' then 2 when 'i' then 4 else 8 end as alignment,
    not attisdropped and (attgenerated = '' or attgenerated = 's' and current_setting('server_version_num')::integer >= 180000)
        as is_published,
    relreplident = 'f' or coalesce(in_identity, false) as in_identity, coalesce(in_primary_key, false) as in_primary_key,
    case when atthasmissing then pg_temp.array_bytes(attmissingval) end as missing
from pg_attribute join pg_class c on c.oid = attrelid, lateral (
    select bool_or(indisprimary) as in_primary_key,
        bool_or(indisvalid and indimmediate and case relreplident when 'd' then indisprimary else indisreplident end) as in_identity
    from pg_index where indrelid = attrelid and attnum = any ((indkey::smallint[])[0:indnkeyatts - 1])) i
where attrelid = $1 and attnum > 0
order by attnum
