-- The objects of the scripts that leave session state.
create table drawn (id bigserial primary key);
create function plain(who text) returns text language plpgsql as $$ begin return who; end $$;
create function log_in(who text) returns text language plpgsql as
    $$ begin return set_config('app.user', who, false); end $$;
