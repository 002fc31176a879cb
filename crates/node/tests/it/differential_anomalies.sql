-- Schedules that simulate anomalies, which the oracle must report. Only the oracle's sessions disable enable_seqscan.
-- A lock is not taken, although all results are right.
setup: insert into audit values (:run, 1)
1: begin
1: select count(*) < 2 from (select from audit where run = :run and current_setting('enable_seqscan') = 'off' for share) locked
2: delete from audit where run = :run
1: commit

-- A read misses an acknowledged row. The opposite order of the statements would explain that.
1: insert into audit values (:run, 1)
2: select id from audit where run = :run and current_setting('enable_seqscan') = 'off'

-- Write skew commits, because the reads take no predicate locks.
1: begin isolation level serializable
2: begin isolation level serializable
1: select id from audit where run = :run and current_setting('enable_seqscan') = 'off'
2: select id from audit where run = :run and current_setting('enable_seqscan') = 'off'
1: insert into audit values (:run, 1) ;; commit
2: insert into audit values (:run, 2) ;; commit

-- Every retry fails.
1: begin isolation level repeatable read ;; do 'begin raise serialization_failure; end' ;; commit
