-- The clauses of CREATE DATABASE for the encoding and locale of this database. The columns differ between versions.
select format('ENCODING %L LC_COLLATE %L LC_CTYPE %L', pg_encoding_to_char(encoding), datcollate, datctype)
    || case j ->> 'datlocprovider'
        when 'i' then format(' LOCALE_PROVIDER icu ICU_LOCALE %L', coalesce(j ->> 'datlocale', j ->> 'daticulocale'))
        when 'b' then format(' LOCALE_PROVIDER builtin BUILTIN_LOCALE %L', j ->> 'datlocale')
        else ' LOCALE_PROVIDER libc' end
    || coalesce(' ICU_RULES ' || quote_literal(j ->> 'daticurules'), '')
from pg_database d, to_jsonb(d) j where datname = current_database()
