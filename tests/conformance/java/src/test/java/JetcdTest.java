import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.etcd.jetcd.Auth;
import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.auth.Permission;
import io.etcd.jetcd.cluster.Member;
import io.etcd.jetcd.common.exception.CompactedException;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.maintenance.StatusResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.CompactOption;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.GetOption.SortOrder;
import io.etcd.jetcd.options.GetOption.SortTarget;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;
import io.etcd.jetcd.watch.WatchEvent;
import java.io.ByteArrayOutputStream;
import java.io.File;
import java.net.URI;
import java.security.MessageDigest;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** jetcd, etcd's own client for Java: tests that call all that it offers. */
@Timeout(60)
class JetcdTest {
    // etcdctl reads these variables, too.
    private static final String AUTHORITY = System.getenv("ETCDCTL_CACERT");
    private static final String USER = System.getenv("ETCDCTL_USER");

    private static final ByteSequence FIRST = bytes("\0");

    private static List<String> endpoints;
    private static Client client;
    private static KV kv;

    @BeforeAll
    static void connect() throws Exception {
        String all = System.getenv().getOrDefault("ETCDCTL_ENDPOINTS", "127.0.0.1:2379");
        String scheme = AUTHORITY == null ? "http://" : "https://";
        endpoints = List.of(all.split(",")).stream().map(scheme::concat).toList();
        client = connect(endpoints);
        kv = client.getKVClient();
    }

    private static Client connect(List<String> endpoints) throws Exception {
        return connect(endpoints, USER);
    }

    private static Client connect(List<String> endpoints, String user) throws Exception {
        ClientBuilder builder = Client.builder().endpoints(endpoints.toArray(String[]::new));
        if (AUTHORITY != null) {
            builder.sslContext(context -> context.trustManager(new File(AUTHORITY)));
        }
        if (user != null) {
            String[] parts = user.split(":", 2);
            builder.user(bytes(parts[0])).password(bytes(parts[1]));
        }
        return builder.build();
    }

    @AfterAll
    static void close() {
        client.close();
    }

    @BeforeEach
    void deleteAll() throws Exception {
        await(kv.delete(FIRST, DeleteOption.builder().withRange(FIRST).build()));
    }

    private static ByteSequence bytes(String text) {
        return ByteSequence.from(text.getBytes());
    }

    private static <T> T await(CompletableFuture<T> answer) throws Exception {
        return answer.get(30, TimeUnit.SECONDS);
    }

    private static <T> T next(BlockingQueue<T> queue) throws Exception {
        T item = queue.poll(30, TimeUnit.SECONDS);
        assertNotNull(item, "nothing came in 30 s");
        return item;
    }

    /** Gives the revision of the put. */
    private static long put(String key, String value) throws Exception {
        return await(kv.put(bytes(key), bytes(value))).getHeader().getRevision();
    }

    private static String get(String key) throws Exception {
        return pairs(await(kv.get(bytes(key))).getKvs());
    }

    private static String pairs(List<KeyValue> pairs) {
        return pairs.stream()
                .map(pair -> pair.getKey() + "=" + pair.getValue())
                .collect(Collectors.joining(" "));
    }

    /** Gives what is found under the prefix "r/". */
    private static String range(GetOption.Builder option) throws Exception {
        GetOption prefixed = option.isPrefix(true).build();
        return pairs(await(kv.get(bytes("r/"), prefixed)).getKvs());
    }

    private static GetOption.Builder sorted(SortTarget target, SortOrder order) {
        return GetOption.builder().withSortField(target).withSortOrder(order);
    }

    private static String refusal(CompletableFuture<?> answer) {
        return assertThrows(ExecutionException.class, () -> await(answer)).getMessage();
    }

    @Test
    void anyServerReadsWhatAnotherHasWritten() throws Exception {
        for (String written : endpoints) {
            for (String read : endpoints) {
                try (Client writer = connect(List.of(written));
                        Client reader = connect(List.of(read))) {
                    await(writer.getKVClient().put(bytes("a"), bytes(written + read)));
                    List<KeyValue> found = await(reader.getKVClient().get(bytes("a"))).getKvs();
                    assertEquals("a=" + written + read, pairs(found));
                }
            }
        }
    }

    @Test
    void keysAreWrittenAndDeleted() throws Exception {
        assertEquals("", get("a"));
        put("a", "1");
        PutOption previous = PutOption.builder().withPrevKV().build();
        assertEquals("1", await(kv.put(bytes("a"), bytes("2"), previous)).getPrevKv().getValue().toString());
        KeyValue found = await(kv.get(bytes("a"))).getKvs().get(0);
        assertEquals(2, found.getVersion());
        assertEquals(found.getCreateRevision() + 1, found.getModRevision());
        DeleteOption all = DeleteOption.builder().isPrefix(true).withPrevKV(true).build();
        assertEquals("a=2", pairs(await(kv.delete(bytes("a"), all)).getPrevKvs()));
        assertEquals(0, await(kv.delete(bytes("a"))).getDeleted());
    }

    @Test
    void rangesAreSortedLimitedAndFiltered() throws Exception {
        long first = put("r/b", "1");
        put("r/a", "3");
        long last = put("r/c", "2");
        put("s", "4");
        assertEquals("r/a=3 r/b=1 r/c=2", range(GetOption.builder()));
        assertEquals("r/c=2 r/b=1", range(sorted(SortTarget.KEY, SortOrder.DESCEND).withLimit(2)));
        assertEquals("r/b=1 r/c=2 r/a=3", range(sorted(SortTarget.VALUE, SortOrder.ASCEND)));
        assertEquals("r/b=1 r/a=3 r/c=2", range(sorted(SortTarget.CREATE, SortOrder.ASCEND)));
        assertEquals("r/c=2 r/a=3 r/b=1", range(sorted(SortTarget.MOD, SortOrder.DESCEND)));
        assertEquals("r/b=1", range(GetOption.builder().withRevision(first)));
        assertEquals("r/a= r/b= r/c=", range(GetOption.builder().withKeysOnly(true)));
        assertEquals("r/c=2", range(GetOption.builder().withMinModRevision(last)));
        assertEquals("r/b=1", range(GetOption.builder().withMaxModRevision(first)));
        assertEquals("r/c=2", range(GetOption.builder().withMinCreateRevision(last)));
        assertEquals("r/b=1", range(GetOption.builder().withMaxCreateRevision(first)));
        GetOption count = GetOption.builder().withCountOnly(true).withRange(bytes("s")).build();
        assertEquals(3, await(kv.get(bytes("r/"), count)).getCount());
    }

    @Test
    void transactionsChooseABranch() throws Exception {
        long revision = put("a", "1");
        Cmp[] conditions = {
            new Cmp(bytes("a"), Cmp.Op.EQUAL, CmpTarget.value(bytes("1"))),
            new Cmp(bytes("a"), Cmp.Op.LESS, CmpTarget.version(2)),
            new Cmp(bytes("a"), Cmp.Op.EQUAL, CmpTarget.createRevision(revision)),
            new Cmp(bytes("a"), Cmp.Op.GREATER, CmpTarget.modRevision(revision - 1)),
        };
        Op get = Op.get(bytes("a"), GetOption.DEFAULT);
        Op put = Op.put(bytes("a"), bytes("2"), PutOption.DEFAULT);
        Op inner = Op.txn(conditions, new Op[] {get}, new Op[0]);
        var done = await(kv.txn().If(conditions).Then(inner, put).Else(get).commit());
        assertTrue(done.isSucceeded());
        assertEquals("a=1", pairs(done.getTxnResponses().get(0).getGetResponses().get(0).getKvs()));
        var refused = await(kv.txn().If(conditions).Then(put).Else(get).commit());
        assertFalse(refused.isSucceeded());
        assertEquals("a=2", pairs(refused.getGetResponses().get(0).getKvs()));
    }

    @Test
    void leasesAreKeptAliveAndRevoked() throws Exception {
        var leases = client.getLeaseClient();
        long lease = await(leases.grant(2)).getID();
        await(kv.put(bytes("a"), bytes("1"), PutOption.builder().withLeaseId(lease).build()));
        assertEquals(2, await(leases.keepAliveOnce(lease)).getTTL());
        BlockingQueue<LeaseKeepAliveResponse> answers = new LinkedBlockingQueue<>();
        try (var alive = leases.keepAlive(lease, Observers.observer(answers::add))) {
            assertNotNull(alive);
            // They come three times in the time of the lease.
            for (int count = 0; count < 5; count++) {
                assertEquals(lease, next(answers).getID());
            }
        }
        LeaseOption keys = LeaseOption.builder().withAttachedKeys().build();
        var left = await(leases.timeToLive(lease, keys));
        assertEquals(2, left.getGrantedTTL());
        assertEquals(List.of(bytes("a")), left.getKeys());
        await(leases.revoke(lease));
        assertEquals("", get("a"));
        assertTrue(refusal(leases.revoke(lease)).contains("etcdserver: requested lease not found"));
    }

    @Test
    void locksHaveOneHolder() throws Exception {
        var locks = client.getLockClient();
        long first = await(client.getLeaseClient().grant(60)).getID();
        long second = await(client.getLeaseClient().grant(60)).getID();
        ByteSequence held = await(locks.lock(bytes("door"), first)).getKey();
        assertEquals("door/" + Long.toHexString(first), held.toString());
        var wanted = locks.lock(bytes("door"), second);
        assertFalse(wanted.isDone());
        await(locks.unlock(held));
        assertNotEquals(held, await(wanted).getKey());
        await(client.getLeaseClient().revoke(second));
        assertEquals("", get("door"));
    }

    @Test
    void electionsPassOnWhenTheLeaderResigns() throws Exception {
        Election elections = client.getElectionClient();
        ByteSequence chair = bytes("chair");
        long first = await(client.getLeaseClient().grant(60)).getID();
        long second = await(client.getLeaseClient().grant(60)).getID();
        BlockingQueue<String> seen = new LinkedBlockingQueue<>();
        elections.observe(chair, new Election.Listener() {
            @Override
            public void onNext(LeaderResponse response) {
                seen.add(response.getKv().getValue().toString());
            }

            @Override
            public void onError(Throwable error) {
                seen.add(error.toString());
            }

            @Override
            public void onCompleted() {}
        });
        var one = await(elections.campaign(chair, first, bytes("one"))).getLeader();
        assertEquals("one", next(seen));
        var two = elections.campaign(chair, second, bytes("two"));
        await(elections.proclaim(one, bytes("still one")));
        assertEquals("still one", next(seen));
        await(elections.resign(one));
        assertEquals(second, await(two).getLeader().getLease());
        assertEquals("two", next(seen));
        assertEquals("two", await(elections.leader(chair)).getKv().getValue().toString());
        await(elections.resign(await(two).getLeader()));
    }

    @Test
    void watchersSeeEachEventInOrder() throws Exception {
        long since = put("a", "1") + 1;
        BlockingQueue<WatchEvent> events = new LinkedBlockingQueue<>();
        WatchOption option = WatchOption.builder()
                .withRevision(since).isPrefix(true).withPrevKV(true).withRequireLeader(true).build();
        var watches = client.getWatchClient();
        try (var watcher = watches.watch(bytes("a"), option, answer -> events.addAll(answer.getEvents()))) {
            assertFalse(watcher.isClosed());
            put("a", "2");
            put("ab", "3");
            await(kv.delete(bytes("ab")));
            List<String> seen = new ArrayList<>();
            for (int count = 0; count < 3; count++) {
                WatchEvent event = next(events);
                String pair = pairs(List.of(event.getKeyValue()));
                seen.add(event.getEventType() + " " + pair + " was " + event.getPrevKV().getValue());
            }
            assertEquals(List.of("PUT a=2 was 1", "PUT ab=3 was ", "DELETE ab= was 3"), seen);
        }
    }

    @Test
    void compactedRevisionsAreRefused() throws Exception {
        long first = put("a", "1");
        long last = put("a", "2");
        await(kv.compact(last, CompactOption.builder().withCompactPhysical(true).build()));
        GetOption past = GetOption.builder().withRevision(first).build();
        assertTrue(refusal(kv.get(bytes("a"), past)).contains("required revision has been compacted"));
        BlockingQueue<Throwable> errors = new LinkedBlockingQueue<>();
        WatchOption option = WatchOption.builder().withRevision(first).build();
        try (var watcher = client.getWatchClient().watch(bytes("a"), option, answer -> {}, errors::add)) {
            assertNotNull(watcher);
            CompactedException error = (CompactedException) next(errors);
            assertEquals(last, error.getCompactedRevision());
        }
    }

    @Test
    void membersAreAddedAndRemoved() throws Exception {
        var cluster = client.getClusterClient();
        assertEquals(endpoints.size(), await(cluster.listMember()).getMembers().size());
        Member added = await(cluster.addMember(List.of(URI.create("http://127.0.0.1:1")), true)).getMember();
        assertTrue(added.isLearner());
        List<URI> moved = List.of(URI.create("http://127.0.0.1:2"));
        await(cluster.updateMember(added.getId(), moved));
        List<Member> members = await(cluster.listMember()).getMembers();
        assertTrue(members.stream().anyMatch(member -> member.getPeerURIs().equals(moved)));
        assertEquals(endpoints.size(), await(cluster.removeMember(added.getId())).getMembers().size());
    }

    @Test
    void maintenance() throws Exception {
        var maintenance = client.getMaintenanceClient();
        long revision = put("a", "1");
        List<StatusResponse> statuses = new ArrayList<>();
        List<Integer> hashes = new ArrayList<>();
        for (String endpoint : endpoints) {
            try (Client single = connect(List.of(endpoint))) {
                // Afterwards this server has the revision, too.
                await(single.getKVClient().get(bytes("a")));
            }
            statuses.add(await(maintenance.statusMember(endpoint)));
            hashes.add(await(maintenance.hashKV(endpoint, revision)).getHash());
        }
        assertEquals(1, hashes.stream().distinct().count());
        assertTrue(await(maintenance.listAlarms()).getAlarms().isEmpty());
        await(maintenance.defragmentMember(endpoints.get(0)));
        long leader = statuses.get(0).getLeader();
        List<Long> ids = statuses.stream().map(status -> status.getHeader().getMemberId()).toList();
        int leads = ids.indexOf(leader);
        long next = ids.get((leads + 1) % ids.size());
        try (Client single = connect(List.of(endpoints.get(leads)))) {
            await(single.getMaintenanceClient().moveLeader(next));
        }
        assertEquals(next, await(maintenance.statusMember(endpoints.get(leads))).getLeader());
    }

    /** They end with the hash of all before. */
    @Test
    void snapshotsAreWhole() throws Exception {
        put("a", "1");
        var file = new ByteArrayOutputStream();
        await(client.getMaintenanceClient().snapshot(file));
        byte[] all = file.toByteArray();
        int end = all.length - 32;
        byte[] hash = MessageDigest.getInstance("SHA-256").digest(Arrays.copyOf(all, end));
        assertArrayEquals(hash, Arrays.copyOfRange(all, end, all.length));
    }

    @Test
    void usersHaveTheRightsOfTheirRoles() throws Exception {
        Auth auth = client.getAuthClient();
        ByteSequence reader = bytes("reader");
        ByteSequence start = bytes("r/");
        ByteSequence end = bytes("r0");
        await(auth.roleAdd(reader));
        await(auth.userAdd(bytes("mia"), bytes("first")));
        try {
            assertTrue(refusal(auth.roleAdd(reader)).contains("etcdserver: role name already exists"));
            await(auth.roleGrantPermission(reader, start, end, Permission.Type.READ));
            Permission permission = await(auth.roleGet(reader)).getPermissions().get(0);
            assertEquals(List.of(start, end), List.of(permission.getKey(), permission.getRangeEnd()));
            await(auth.userChangePassword(bytes("mia"), bytes("second")));
            await(auth.userGrantRole(bytes("mia"), reader));
            assertEquals(List.of("reader"), await(auth.userGet(bytes("mia"))).getRoles());
            if (USER != null) {
                try (Client hers = connect(endpoints, "mia:second")) {
                    assertEquals(0, await(hers.getKVClient().get(start)).getCount());
                    var put = hers.getKVClient().put(start, bytes("1"));
                    assertTrue(refusal(put).contains("etcdserver: permission denied"));
                }
            }
            await(auth.userRevokeRole(bytes("mia"), reader));
            await(auth.roleRevokePermission(reader, start, end));
            assertTrue(await(auth.userList()).getUsers().contains("mia"));
            assertTrue(await(auth.roleList()).getRoles().contains("reader"));
        } finally {
            await(auth.userDelete(bytes("mia")));
            await(auth.roleDelete(reader));
        }
    }
}
