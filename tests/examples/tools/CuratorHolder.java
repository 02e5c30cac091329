import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.List;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.*;
import org.apache.curator.retry.RetryForever;

/**
 * An old worker: CuratorHolder HOSTS. Each input line is a command, and gets one line in response.
 *
 * <p>"acquire RECIPE NAMESPACE PATH SECONDS" responds with true or false, and "release" with "released".
 */
public final class CuratorHolder {
    public static void main(String[] args) throws Exception {
        CuratorFramework client = CuratorFrameworkFactory.newClient(args[0], 60_000, 60_000, new RetryForever(100));
        client.start();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        InterProcessLock lock = null;
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split(" ");
            if (words[0].equals("release")) {
                lock.release();
                System.out.println("released");
            } else {
                lock = create(words[1], client.usingNamespace(words[2].isEmpty() ? null : words[2]), words[3]);
                System.out.println(lock.acquire(Long.parseLong(words[4]), TimeUnit.SECONDS));
            }
        }
        client.close();
    }

    private static InterProcessLock create(String recipe, CuratorFramework client, String path) {
        switch (recipe) {
            case "mutex": return new InterProcessMutex(client, path);
            case "multi": return new InterProcessMultiLock(client, List.of(path + "-other", path));
            case "read": return new InterProcessReadWriteLock(client, path).readLock();
            case "write": return new InterProcessReadWriteLock(client, path).writeLock();
            case "semaphore": return new InterProcessSemaphoreMutex(client, path);
            default: throw new IllegalArgumentException(recipe);
        }
    }
}
