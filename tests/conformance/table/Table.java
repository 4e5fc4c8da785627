import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import io.etcd.jetcd.watch.WatchResponse;
import io.grpc.stub.StreamObserver;
import java.nio.charset.StandardCharsets;
import java.util.Scanner;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** The client table's program for jetcd. README.md has the protocol. */
public final class Table {
  private Table() {}

  /** Runs until standard input ends. */
  public static void main(String[] arguments) {
    ClientBuilder builder = Client.builder().target("ip:///" + arguments[0]);
    if (arguments.length > 1) {
      builder.user(bytes("root")).password(bytes(arguments[1]));
    }
    Client client = builder.build();
    for (Scanner lines = new Scanner(System.in); lines.hasNextLine(); ) {
      String[] words = lines.nextLine().split(" ");
      String name = words[1];
      long number = Long.parseUnsignedLong(words[2]);
      switch (words[0]) {
        case "get" -> report(name, number, client.getKVClient().get(bytes(name)));
        case "put" -> report(name, number, client.getKVClient().put(bytes(name), bytes("")));
        case "watch" -> watch(client, name, number);
        case "lease" -> keepAlive(builder, Long.parseLong(name), number);
        default -> throw new IllegalArgumentException(words[0]);
      }
    }
    System.exit(0);
  }

  /** jetcd has no deadlines, so a program can only stop waiting. */
  private static void report(String key, long seconds, CompletableFuture<?> request) {
    request
        .orTimeout(seconds, TimeUnit.SECONDS)
        .handle((response, error) -> error == null ? "ok " + key : "failed " + key + " " + error)
        .thenAccept(Table::print);
  }

  private static void watch(Client client, String prefix, long member) {
    WatchOption options = WatchOption.builder().isPrefix(true).withCreateNotify(true).build();
    while (true) {
      CompletableFuture<Long> creator = new CompletableFuture<>();
      Watch.Listener listener =
          Watch.listener(
              response -> receive(prefix, response, creator),
              error -> print("ended " + prefix + " " + error));
      Watch.Watcher watcher = client.getWatchClient().watch(bytes(prefix), options, listener);
      if (creator.join() == member) {
        print("watching " + prefix);
        return;
      }
      watcher.close();
    }
  }

  private static void receive(
      String prefix, WatchResponse response, CompletableFuture<Long> creator) {
    if (response.isCreatedNotify()) {
      creator.complete(response.getHeader().getMemberId());
    } else if (response.getEvents().isEmpty()) {
      print("empty " + prefix);
    }
    for (WatchEvent event : response.getEvents()) {
      print("event " + prefix + " " + event.getKeyValue().getModRevision());
    }
  }

  /** A client keeps its one keep-alive stream, so each attempt needs another client. */
  private static void keepAlive(ClientBuilder builder, long ttl, long member) {
    while (true) {
      Client client = builder.build();
      long id = client.getLeaseClient().grant(ttl).join().getID();
      Renewals renewals = new Renewals(member, new CompletableFuture<>());
      client.getLeaseClient().keepAlive(id, renewals);
      if (renewals.isAttached().join()) {
        return;
      }
      client.close();
    }
  }

  /** Reports on a lease if its first renewal comes from the member. */
  private record Renewals(long member, CompletableFuture<Boolean> isAttached)
      implements StreamObserver<LeaseKeepAliveResponse> {
    @Override
    public void onNext(LeaseKeepAliveResponse response) {
      isAttached.complete(response.getHeader().getMemberId() == member);
      if (isAttached.join()) {
        print("renewed");
      }
    }

    /** jetcd opens another stream after an error. */
    @Override
    public void onError(Throwable error) {
      System.err.println(error);
    }

    @Override
    public void onCompleted() {
      isAttached.complete(false);
      if (isAttached.join()) {
        print("lost");
      }
    }
  }

  private static void print(String line) {
    System.out.println(line.replace('\n', ' '));
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
  }
}
