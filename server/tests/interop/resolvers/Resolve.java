import java.util.Hashtable;
import javax.naming.Context;
import javax.naming.directory.InitialDirContext;

/** Prints the addresses of a host, found by Java's own DNS client. */
public class Resolve {
    public static void main(String[] arguments) throws Exception {
        var settings = new Hashtable<String, String>();
        settings.put(Context.INITIAL_CONTEXT_FACTORY, "com.sun.jndi.dns.DnsContextFactory");
        settings.put(Context.PROVIDER_URL, "dns://127.0.0.1/");
        var found = new InitialDirContext(settings).getAttributes(arguments[0], new String[] {"A"}).get("A").getAll();
        while (found.hasMore()) {
            System.out.println(found.next());
        }
    }
}
