-- Follows prepare_global.sql for COMMIT AND CHAIN: the characteristics of the next transaction.
,   pg_catalog.current_setting('transaction_isolation'),
    pg_catalog.current_setting('transaction_read_only'),
    pg_catalog.current_setting('transaction_deferrable')
