-- Distance functions with pgvector's names for servers without pgvector. They accept numeric arrays and JSON arrays.
create or replace function synapsedb.inner_product(a double precision[], b double precision[]) returns double precision
language plpgsql immutable strict parallel safe set search_path = pg_catalog, pg_temp as $product$
begin
    if cardinality(a) <> cardinality(b) then
        raise exception 'different vector dimensions % and %', cardinality(a), cardinality(b)
            using errcode = 'data_exception';
    end if;
    return (select coalesce(sum(x * y), 0) from unnest(a, b) as pair (x, y));
end
$product$;

create or replace function synapsedb.l2_distance(a double precision[], b double precision[]) returns double precision
language plpgsql immutable strict parallel safe set search_path = pg_catalog, pg_temp as $distance$
begin
    if cardinality(a) <> cardinality(b) then
        raise exception 'different vector dimensions % and %', cardinality(a), cardinality(b)
            using errcode = 'data_exception';
    end if;
    return (select sqrt(coalesce(sum((x - y) * (x - y)), 0)) from unnest(a, b) as pair (x, y));
end
$distance$;

-- As in pgvector, a vector of zeros has no direction: NaN.
create or replace function synapsedb.cosine_distance(a double precision[], b double precision[])
returns double precision language sql immutable strict parallel safe set search_path = pg_catalog, pg_temp as $cosine$
    select case when lengths = 0 then 'NaN'
        else 1 - greatest(-1, least(1, synapsedb.inner_product(a, b) / lengths)) end
    from (select sqrt(synapsedb.inner_product(a, a)) * sqrt(synapsedb.inner_product(b, b)) as lengths) l
$cosine$;

create or replace function synapsedb.to_vector(value jsonb) returns double precision[]
language sql immutable strict parallel safe set search_path = pg_catalog, pg_temp as $vector$
    select coalesce(array_agg(element::double precision order by place), '{}')
    from jsonb_array_elements_text(value) with ordinality as e (element, place)
$vector$;

create or replace function synapsedb.inner_product(a jsonb, b jsonb) returns double precision
language sql immutable strict parallel safe set search_path = pg_catalog, pg_temp as
    'select synapsedb.inner_product(synapsedb.to_vector(a), synapsedb.to_vector(b))';
create or replace function synapsedb.l2_distance(a jsonb, b jsonb) returns double precision
language sql immutable strict parallel safe set search_path = pg_catalog, pg_temp as
    'select synapsedb.l2_distance(synapsedb.to_vector(a), synapsedb.to_vector(b))';
create or replace function synapsedb.cosine_distance(a jsonb, b jsonb) returns double precision
language sql immutable strict parallel safe set search_path = pg_catalog, pg_temp as
    'select synapsedb.cosine_distance(synapsedb.to_vector(a), synapsedb.to_vector(b))';
