-- A bulk load ends with SET LOGGED, and a check uses an extension outside the schema public.
create function has_sku(attributes text) returns boolean language plpgsql immutable as $$ begin return exist(attributes::hstore, 'sku'); end $$;
create unlogged table product (id int primary key, attributes text check (has_sku(attributes)));
insert into product values (1, 'sku=>1'), (2, 'sku=>2');
alter table product set logged;
