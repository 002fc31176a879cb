-- The position of the primary's snapshot, if this transaction reverted orphans.
select snapshot from synapsedb.revert where transaction_id::xid = $1::text::xid
