// The same as drivers.py, for pgJDBC. Its URL cannot have a login, so it takes the separate secrets.
import java.nio.file.*;
import java.sql.*;

public class Jdbc {
  public static void main(String[] args) throws Exception {
    String secret = System.getenv("MUSTER_SECRETS") + "/" + args[0];
    String url = "jdbc:" + Files.readString(Path.of(secret + "-url")).replaceFirst("//.*@", "//");
    String user = Files.readString(Path.of(secret + "-user"));
    String password = Files.readString(Path.of(secret + "-password"));
    while (true) {
      try (Connection connection = DriverManager.getConnection(url, user, password)) {
        while (true) {
          connection.createStatement().execute("INSERT INTO ticks SELECT pg_sleep(0.2)::text");
          if (args.length == 1) return;
          String line = System.currentTimeMillis() / 1000.0 + "\n";
          Files.writeString(Path.of(args[1]), line, StandardOpenOption.CREATE, StandardOpenOption.APPEND);
        }
      } catch (SQLException error) {
        if (args.length == 1) throw error;
        System.out.println(error);
        Thread.sleep(200);
      }
    }
  }
}
