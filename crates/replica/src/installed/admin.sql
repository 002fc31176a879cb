-- The administrator, a replicated superuser.

-- The verifier of the password file when this node last checked the role. Not replicated.
create table if not exists synapsedb.admin_verifier (verifier text primary key);

-- Creates the role once: a role that was dropped or renamed stays so. The password follows the password file, for example
-- after a restore into a new cluster, unless it was changed by SQL.
create or replace function synapsedb.ensure_admin(role text, wanted text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $admin$
declare
    previous constant text := (select a.verifier from synapsedb.admin_verifier a);
begin
    if previous = wanted then
        return;
    end if;
    if previous is null and not exists (select from pg_authid where rolname = role) then
        execute format('create role %I login superuser password %L', role, wanted);
    elsif exists (select from pg_authid where rolname = role and rolpassword = previous) then
        execute format('alter role %I password %L', role, wanted);
    end if;
    delete from synapsedb.admin_verifier;
    insert into synapsedb.admin_verifier values (wanted);
end
$admin$;
revoke all on function synapsedb.ensure_admin(text, text) from public;
