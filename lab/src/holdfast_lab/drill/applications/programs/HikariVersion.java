import com.zaxxer.hikari.HikariConfig;
import java.util.Properties;
import org.postgresql.util.DriverInfo;

/** A program that prints the versions of HikariCP and pgjdbc. */
public class HikariVersion {
    public static void main(String[] arguments) throws Exception {
        var properties = new Properties();
        properties.load(HikariConfig.class.getResourceAsStream("/META-INF/maven/com.zaxxer/HikariCP/pom.properties"));
        System.out.println(properties.getProperty("version") + " with pgjdbc " + DriverInfo.DRIVER_VERSION);
    }
}
