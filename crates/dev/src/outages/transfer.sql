-- The amount is the ID, so that lost updates do not cancel each other out.
update {scope}_accounts set balance = balance - {id} where id = {source};
update {scope}_accounts set balance = balance + {id} where id = {target};
insert into {scope}_transfers values ({id}, {source}, {target})
