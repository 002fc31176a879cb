-- Stores the socket $1 and the secret $2 if they have changed, and deletes the statements of committed transactions. No rows.
with deleted as (delete from synapsedb.trial_statement)
insert into synapsedb.trial_service (socket, secret) select $1::text::uuid, $2::text::uuid
where not exists (select from synapsedb.trial_service where socket = $1::text::uuid)
on conflict (only_row) do update set socket = excluded.socket, secret = excluded.secret
