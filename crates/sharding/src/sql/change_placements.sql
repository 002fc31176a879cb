-- Replaces placements $1 by the changes $2, and removes the progress of earlier copies.
with outdated as (delete from synapsedb.copy_progress where version not in (select version from synapsedb.placement))
select synapsedb.change_placements($1::text::jsonb, $2::text::jsonb), synapsedb.commit_as_endpoint()
