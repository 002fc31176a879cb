-- A migration raises the lower bound of a sequence after setval().
create table invoice (id bigserial primary key, total int);
insert into invoice (total) values (1);
-- compare
select setval('invoice_id_seq', 100000000); alter sequence invoice_id_seq minvalue 100000000 start with 100000000;
