-- Random operations on large objects, some of which are rolled back.
do $$
declare
    object oid;
    descriptor integer;
    place integer;
    data bytea;
begin
    perform setseed(0.5);
    for step in 1..400 loop
        object := (select oid from pg_largeobject_metadata order by random() limit 1);
        place := (array[0, 2047, 2048, 4096, random() * 30000])[1 + floor(random() * 5)];
        data := left(repeat(md5(step::text), 300), (array[0, 1, 2048, random() * 9000])[1 + floor(random() * 4)]::integer);
        begin
            case (case when object is null then 0 else floor(random() * 8) end)
                when 0 then perform lo_from_bytea(0, data);
                when 1 then perform lo_creat(-1), lo_create(step);
                when 2 then perform lo_put(object, place, data);
                when 3 then perform lo_truncate(lo_open(object, 131072), place);
                when 4 then perform lo_truncate64(lo_open(object, 131072), place);
                when 5 then perform lo_unlink(object);
                when 6 then perform lo_unlink(object), lo_from_bytea(object, data);
                else
                    descriptor := lo_open(object, 393216);
                    perform lo_lseek(descriptor, place, 0), lowrite(descriptor, data), lowrite(descriptor, 'x'), lo_close(descriptor);
            end case;
            assert random() > 0.2;
        exception when assert_failure then
            null;
        end;
        if random() < 0.05 then
            rollback;
        elsif random() < 0.3 then
            commit;
        end if;
    end loop;
end
$$
