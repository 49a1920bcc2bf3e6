package org.example.tenure.bench;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.support.Observers;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;
import org.example.tenure.Tenure;

/**
 * Takes locks through Tenure's library, Curator or jetcd, for {@code bench-locks --driver}.
 * bench/go/locks/driver.go describes the protocol.
 */
public final class Locks {
  private static final int TTL_SECONDS = 15;

  private interface Mutex {
    void run(Runnable work) throws Exception;
  }

  /** One client, which gives each thread its handle of a lock. */
  private interface Library {
    Mutex mutex(int thread, String name) throws Exception;
  }

  private Locks() {}

  public static void main(String[] arguments) throws Exception {
    // The libraries' threads would keep the process alive after an error.
    Thread.currentThread()
        .setUncaughtExceptionHandler(
            (thread, error) -> {
              error.printStackTrace();
              System.exit(1);
            });
    Library library =
        switch (arguments[0]) {
          case "tenure" -> tenure(arguments[1]);
          case "zookeeper" -> curator(arguments[1]);
          case "etcd" -> jetcd(arguments[1]);
          default -> throw new IllegalArgumentException("no library for " + arguments[0]);
        };

    ExecutorService pool = Executors.newCachedThreadPool();
    Scanner input = new Scanner(System.in, UTF_8);
    while (input.hasNext()) {
      var loops =
          loops(library, input.nextInt(), input.nextInt(), Duration.ofMillis(input.nextInt()));

      long start = System.nanoTime();
      long count = 0;
      for (Future<Long> result : pool.invokeAll(loops, 5, TimeUnit.MINUTES)) {
        count += result.get();
      }
      System.out.println(count + " " + (System.nanoTime() - start));
    }
    System.exit(0);
  }

  private static List<Callable<Long>> loops(
      Library library, int threads, int locks, Duration duration) throws Exception {
    List<AtomicInteger> holders = Stream.generate(AtomicInteger::new).limit(locks).toList();
    List<Callable<Long>> loops = new ArrayList<>();
    for (int thread = 0; thread < threads; thread++) {
      Mutex mutex = library.mutex(thread, "bench-" + locks + "-" + thread % locks);
      AtomicInteger count = holders.get(thread % locks);
      loops.add(() -> repeat(mutex, () -> hold(count, threads > locks), duration));
    }
    return loops;
  }

  private static long repeat(Mutex mutex, Runnable work, Duration duration) throws Exception {
    long start = System.nanoTime();
    long count = 0;
    do {
      mutex.run(work);
      count++;
    } while (System.nanoTime() - start < duration.toNanos());
    return count;
  }

  @SuppressWarnings("ThreadPriorityCheck") // Yielding gives a second holder the chance to run.
  private static void hold(AtomicInteger holders, boolean contended) {
    if (holders.incrementAndGet() != 1) {
      throw new IllegalStateException("two threads held the same lock");
    }
    if (contended) {
      Thread.yield();
    }
    holders.decrementAndGet();
  }

  private static Library tenure(String address) {
    Tenure client = Tenure.builder(address).ttl(Duration.ofSeconds(TTL_SECONDS)).build();
    return (thread, name) -> {
      var lock = client.lock(name);
      return work -> lock.run(held -> work.run());
    };
  }

  private static Library curator(String address) throws InterruptedException {
    int ttlMillis = TTL_SECONDS * 1000;
    var client =
        CuratorFrameworkFactory.newClient(address, ttlMillis, ttlMillis, new RetryOneTime(100));
    client.start();
    if (!client.blockUntilConnected(90, TimeUnit.SECONDS)) {
      throw new IllegalStateException("cannot connect to ZooKeeper at " + address);
    }

    return (thread, name) -> {
      var lock = new InterProcessMutex(client, "/" + name);
      return work -> {
        lock.acquire();
        try {
          work.run();
        } finally {
          lock.release();
        }
      };
    };
  }

  private static Library jetcd(String addresses) {
    Client client = Client.builder().target("ip:///" + addresses).build();
    List<Long> leases = new ArrayList<>();

    return (thread, name) -> {
      // etcd treats all callers with one lease as one holder.
      if (thread == leases.size()) {
        leases.add(client.getLeaseClient().grant(TTL_SECONDS).get().getID());
        client.getLeaseClient().keepAlive(leases.get(thread), Observers.observer(renewal -> {}));
      }

      long lease = leases.get(thread);
      var locks = client.getLockClient();
      ByteSequence bytes = ByteSequence.from(name, UTF_8);
      return work -> {
        ByteSequence key = locks.lock(bytes, lease).get().getKey();
        try {
          work.run();
        } finally {
          locks.unlock(key).get();
        }
      };
    };
  }
}
