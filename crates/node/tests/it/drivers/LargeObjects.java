// Uses a Blob as Hibernate's @Lob does, on one connection before and after the command in the arguments (a switchover).

import java.io.ByteArrayInputStream;
import java.sql.Blob;
import java.sql.DriverManager;
import java.util.Arrays;
import java.util.Random;

class LargeObjects {
    public static void main(String[] command) throws Exception {
        var env = System.getenv();
        var url = "jdbc:postgresql://" + env.get("PGHOST") + ":" + env.get("PGPORT") + "/" + env.get("PGDATABASE");
        var connection = DriverManager.getConnection(url, env.get("PGUSER"), env.get("PGPASSWORD"));
        connection.createStatement().execute("create table attachment (body oid)");
        connection.setAutoCommit(false);
        byte[] content = new byte[300_000];
        new Random(1).nextBytes(content);
        var insert = connection.prepareStatement("insert into attachment values (?)");
        insert.setBlob(1, new ByteArrayInputStream(content));
        insert.execute();
        connection.commit();

        // A switchover is refused while a node is slow to respond.
        int status = 1;
        for (long end = System.currentTimeMillis() + 120_000; status != 0 && System.currentTimeMillis() < end; ) {
            status = new ProcessBuilder(command).redirectError(ProcessBuilder.Redirect.INHERIT).start().waitFor();
        }
        System.out.println(status);

        var rows = connection.createStatement().executeQuery("select body from attachment");
        rows.next();
        Blob blob = rows.getBlob(1);
        System.out.println(Arrays.equals(content, blob.getBytes(1, (int) blob.length())));
        blob.setBytes(1, "changed".getBytes());
        blob.truncate(7);
        connection.commit();
    }
}
