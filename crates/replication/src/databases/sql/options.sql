-- The clauses that create a database with the encoding and locale of the one with OID $1.
select pg_catalog.format('encoding %L lc_collate %L lc_ctype %L', pg_catalog.pg_encoding_to_char(encoding), datcollate, datctype)
    || case datlocprovider
        when 'i' then pg_catalog.format(' locale_provider icu icu_locale %L', coalesce(j ->> 'datlocale', j ->> 'daticulocale'))
        when 'b' then pg_catalog.format(' locale_provider builtin builtin_locale %L', j ->> 'datlocale')
        else ' locale_provider libc' end
    || coalesce(' icu_rules ' || pg_catalog.quote_literal(j ->> 'daticurules'), '')
from pg_catalog.pg_database d, pg_catalog.to_jsonb(d) j where oid = $1
