import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.ExecutionException;

/**
 * Two threads publish values with jetcd, and never retry. Release 0.8.2 retries for them, and so
 * applies a put twice: https://github.com/etcd-io/jetcd/issues/1444
 */
public final class Publish {
  private Publish() {}

  /** Runs until stopped. */
  public static void main(String[] arguments) {
    String endpoint = "http://" + System.getenv("ETCD_ENDPOINTS").split(",")[0];
    KV store = Client.builder().endpoints(endpoint).build().getKVClient();
    new Thread(() -> publish(store, "ann")).start();
    publish(store, "bob");
  }

  private static void publish(KV store, String name) {
    try {
      for (int count = 0; ; count++) {
        try {
          store.put(bytes("latest"), bytes(name + count)).get();
        } catch (ExecutionException unknown) {
          System.err.println(unknown.getMessage());
        }
        // A put that is applied twice does harm only if a client reads its first attempt.
        for (int read = 0; read < 10; read++) {
          store.get(bytes("latest"));
          Thread.sleep(25);
        }
      }
    } catch (InterruptedException stopped) {
      Thread.currentThread().interrupt();
    }
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
  }
}
