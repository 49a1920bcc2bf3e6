import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.grpc.netty.GrpcSslContexts;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.TimeUnit;

/** The same with jetcd. */
public final class Secured {
    public static void main(String[] arguments) throws Exception {
        var variables = System.getenv();
        var access = GrpcSslContexts.forClient()
            .trustManager(new File(variables.get("CACERT")))
            .keyManager(new File(variables.get("CERT")), new File(variables.get("KEY")))
            .build();
        var builder = Client.builder().endpoints(variables.get("ENDPOINTS").split(",")).sslContext(access);
        if (variables.containsKey("LOGIN")) {
            builder.user(bytes(variables.get("LOGIN"))).password(bytes(variables.get("PASSWORD")));
        }
        Client client = builder.build();
        var reader = new Thread(() -> {
            try {
                System.in.readAllBytes();
            } catch (java.io.IOException closed) {
                // It is over as well.
            }
            System.exit(0);
        });
        reader.setDaemon(true);
        reader.start();
        var row = bytes(variables.get("ROW"));
        for (int round = 0;; round++) {
            try {
                var value = bytes(String.valueOf(round));
                client.getKVClient().put(row, value).get(5, TimeUnit.SECONDS);
                var found = client.getKVClient().get(row).get(5, TimeUnit.SECONDS);
                if (!found.getKvs().get(0).getValue().equals(value)) {
                    throw new IllegalStateException("read " + found);
                }
                System.out.println("ok");
            } catch (Exception why) {
                System.out.println("fails: " + String.valueOf(why).replace("\n", " "));
            }
            Thread.sleep(20);
        }
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, StandardCharsets.UTF_8);
    }
}
