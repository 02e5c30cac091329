import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.FutureTask;
import java.util.concurrent.ThreadLocalRandom;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.ExponentialBackoffRetry;

/**
 * The workers of Curator's InterProcessMutex, with the commands and responses of _worker.py. Each has a thread and a
 * session. They share one JVM, because eight JVMs would spend a short run compiling.
 *
 * Arguments: hosts, the session timeout in seconds, and the number of names in the pool.
 */
public final class CuratorWorker {

    private static final int PACE_MILLIS = 100;

    private final String own = UUID.randomUUID().toString();
    private final CuratorFramework client;
    private final int pool;

    public static void main(String[] args) throws Exception {
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        List<CuratorWorker> workers = new ArrayList<>();
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            int count = Integer.parseInt(words[4]);
            while (workers.size() < count) {
                workers.add(new CuratorWorker(args[0], Double.parseDouble(args[1]), Integer.parseInt(args[2])));
            }
            List<FutureTask<String>> tasks = new ArrayList<>();
            for (CuratorWorker worker : workers.subList(0, count)) {
                FutureTask<String> task = new FutureTask<>(
                        () -> worker.run(words[0], words[1], Double.parseDouble(words[2]), Integer.parseInt(words[3])));
                tasks.add(task);
                new Thread(task).start();
            }
            List<String> results = new ArrayList<>();
            for (FutureTask<String> task : tasks) {
                results.add(task.get());
            }
            System.out.println("{\"workers\": " + results + "}");
            System.out.flush();
        }
        System.exit(0);
    }

    private CuratorWorker(String hosts, double sessionTimeout, int pool) throws InterruptedException {
        int millis = (int) (1000 * sessionTimeout);
        this.pool = pool;
        client = CuratorFrameworkFactory.newClient(hosts, millis, millis, new ExponentialBackoffRetry(100, 3));
        client.start();
        client.blockUntilConnected();
    }

    private String run(String names, String use, double seconds, int cycles) throws Exception {
        List<Double> waits = new ArrayList<>();
        InterProcessMutex kept = use.equals("kept") ? mutex(names, 0) : null;
        long began = System.nanoTime();
        long now;
        while ((now = System.nanoTime()) - began < seconds * 1e9 || waits.size() < cycles) {
            InterProcessMutex mutex = kept != null ? kept : mutex(names, waits.size());
            mutex.acquire();
            waits.add((System.nanoTime() - now) / 1e9);
            mutex.release();
            if (use.equals("paced")) {
                Thread.sleep(PACE_MILLIS);
            }
        }
        return "{\"seconds\": " + (now - began) / 1e9 + ", \"waits\": " + waits + "}";
    }

    private InterProcessMutex mutex(String names, int cycle) {
        return new InterProcessMutex(client, "/bench-curator/" + name(names, cycle));
    }

    private String name(String names, int cycle) {
        switch (names) {
            case "own":
                return own;
            case "one":
                return "one";
            case "new":
                return UUID.randomUUID().toString();
            case "pool":
                return "order-" + ThreadLocalRandom.current().nextInt(pool);
            case "fill":
                return "order-" + cycle;
            default:
                throw new IllegalArgumentException(names);
        }
    }
}
