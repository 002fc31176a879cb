// Uses one JDBC connection before and after the command in SWITCHOVER.

import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;

class Switchover {
    static void use(Connection connection, PreparedStatement insert) throws Exception {
        // The driver prepares a statement by name at its fifth execution.
        for (int count = 0; count < 8; count++) {
            insert.setString(1, "jdbc");
            try (ResultSet rows = insert.executeQuery()) {
                if (!rows.next() || !rows.getString(1).equals("jdbc")) throw new AssertionError();
            }
            connection.commit();
        }
    }

    public static void main(String[] arguments) throws Exception {
        String url = "jdbc:postgresql://127.0.0.1:" + System.getenv("PGPORT") + "/" + System.getenv("PGDATABASE");
        Connection connection = DriverManager.getConnection(url, System.getenv("PGUSER"), System.getenv("PGPASSWORD"));
        connection.setAutoCommit(false);
        PreparedStatement insert = connection.prepareStatement("insert into moves (note) values (?) returning note");
        use(connection, insert);
        if (new ProcessBuilder(System.getenv("SWITCHOVER").split("\n")).start().waitFor() != 0) throw new AssertionError();
        use(connection, insert);
        System.out.println("survived");
    }
}
