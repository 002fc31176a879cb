-- The non-ASCII characters of the database encoding that survive a conversion to UTF8 and back, in both encodings, as hexadecimal
-- digits. Every multibyte server encoding other than UTF8 that has such a conversion is a form of EUC.
set statement_timeout = 0;
set search_path = pg_catalog, pg_temp;
do $characters$
declare
    own constant name := getdatabaseencoding();
    is_multibyte constant boolean := pg_encoding_max_length(pg_char_to_encoding(own)) > 1;
    stored bytea;
    unicode bytea;
    pairs text[] := '{}';
begin
    for stored in
        with part (digits) as (select to_hex(byte) from generate_series(161, 254) byte),
        prefix (digits) as (
            select digits from part
            union all select '8e'
            union all select '8f' || digits from part
            union all select '8e' || to_hex(plane) || digits from generate_series(161, 167) plane, part where own = 'EUC_TW')
        select decode(to_hex(byte), 'hex') from generate_series(128, 255) byte where not is_multibyte
        union all
        select decode(prefix.digits || part.digits, 'hex') from prefix, part where is_multibyte
    loop
        begin
            unicode := convert(stored, own, 'UTF8');
            if convert(unicode, 'UTF8', own) = stored then
                pairs := array_append(pairs, encode(stored, 'hex') || ' ' || encode(unicode, 'hex'));
            end if;
        exception when untranslatable_character or character_not_in_repertoire then
            null;
        end;
    end loop;
    perform set_config('synapsedb.characters', pairs::text, false);
end
$characters$;
select split_part(pair, ' ', 1), split_part(pair, ' ', 2) from unnest(current_setting('synapsedb.characters')::text[]) pair
