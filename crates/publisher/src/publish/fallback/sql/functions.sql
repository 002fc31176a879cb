-- Conversions between an array and its stored bytes. The first trusts its argument, so it exists only in this session.
create function pg_temp.print_array(bytea, text) returns text language internal strict as 'array_to_text';
create function pg_temp.array_bytes(anyarray) returns bytea language internal strict as 'byteasend';
revoke all on function pg_temp.print_array, pg_temp.array_bytes from public
