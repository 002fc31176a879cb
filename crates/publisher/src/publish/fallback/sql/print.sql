-- The text of the element of each array in $1, or null once the texts exceed $2 bytes. The concatenation aligns the array.
-- length() fails on text that is invalid in the database encoding, which no other node could store.
select case when sum(octet_length(printed)) over (order by place rows unbounded preceding) <= $2::bigint
    and length(convert_to(printed, getdatabaseencoding()), getdatabaseencoding()) >= 0 then printed end
from (
    select place, pg_temp.print_array(datum || ''::bytea, '') as printed
    from unnest($1::bytea[]) with ordinality d (datum, place) offset 0) p
order by place
