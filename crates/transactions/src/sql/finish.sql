-- Commits or rolls back a prepared transaction of the current database. Returns no rows.
{action} prepared {gid}
