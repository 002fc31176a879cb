insert into history.lists as list (key, numbers) values ($1::int / 100, array[$1::int])
on conflict (key) do update set numbers = list.numbers || excluded.numbers, stamps = list.stamps || excluded.stamps
