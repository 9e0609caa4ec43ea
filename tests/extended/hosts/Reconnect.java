import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.Scanner;

/** A client that waits on the first URL until the connection fails, and then connects to each URL. */
public class Reconnect {
    public static void main(String[] urls) throws SQLException {
        String password = new Scanner(System.in).nextLine();
        Connection waiting = DriverManager.getConnection(urls[0], "app", password);
        try {
            waiting.createStatement().execute("SELECT pg_sleep(3600)");
        } catch (SQLException error) {
            System.out.println(error.getSQLState());
        }
        for (String url : urls) {
            try (Connection connection = DriverManager.getConnection(url, "app", password)) {
                ResultSet rows = connection.createStatement().executeQuery("SELECT current_database()");
                rows.next();
                System.out.println(rows.getString(1));
            }
        }
    }
}
