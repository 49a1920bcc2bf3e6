package org.example.tenure;

import java.net.InetAddress;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;
import org.jspecify.annotations.Nullable;

/**
 * A client of a Tenure cluster. It connects when first used, and all threads may share it. It reads
 * no environment variables or proxy settings, and installs no shutdown hook. While the JVM exits,
 * its warnings also go to standard error.
 */
public final class Tenure implements AutoCloseable {
  final Cluster cluster;
  private final Holder holder;
  private final Registry registry;
  private final Shutdown shutdown;

  private Tenure(Cluster cluster, long ttl) {
    this.cluster = cluster;
    holder = new Holder(cluster, ttl);
    registry = new Registry(cluster);
    shutdown = new Shutdown(holder, registry);
  }

  /** Returns a client with the default options; see {@link #builder}. */
  public static Tenure connect(String endpoints) {
    return builder(endpoints).build();
  }

  /**
   * Starts a client for endpoints of the form {@code [https://]HOST[:PORT]}, separated by commas or
   * whitespace. The default port is 2379.
   */
  public static Builder builder(String endpoints) {
    return new Builder(Objects.requireNonNull(endpoints, "endpoints"));
  }

  /** Returns an exclusive lock. */
  public Lock lock(String name) {
    return new Lock(holder, Arguments.name("a lock's name", name));
  }

  /** Returns a semaphore, of which a holder takes one permit by default. */
  public Lock semaphore(String name, int capacity) {
    return lock(name).capacity(capacity);
  }

  public Election election(String name) {
    Json request = Json.of("name", Arguments.name("an election's name", name));
    return new Election(holder, request.with("labels", Host.LABELS), null, null, false);
  }

  /** Returns the keys without a guard. Under a grant, use {@link Held#kv}. */
  public Keys kv() {
    return new Keys(cluster, List.of(), null);
  }

  /** Starts describing an instance to register. */
  public Service service(String name) {
    return new Service(cluster, registry, Arguments.name("a service's name", name));
  }

  /**
   * Waits for the instances of a service. In an outage that outlasts the timeout, it warns and
   * starts with none. The client keeps one watch for some minutes after its last resolver, so this
   * may be called for each request.
   */
  public Resolver resolve(String service) {
    return registry.resolve(Arguments.name("a service's name", service));
  }

  /** Returns the names of the services, in order. */
  public List<String> services() {
    return registry.services();
  }

  /**
   * Checks that the cluster has a quorum and accepts this client's credentials, and throws {@link
   * TenureException} otherwise. It needs no permission.
   */
  public void ping() {
    cluster.send(new Call("/v3/cluster/member/list", Json.of("linearizable", true)).stateless());
  }

  /**
   * Returns, by election, the errors that keep a latch or {@link Election#run} from standing, for
   * health checks. Sends no request; see {@link LeaderLatch#failure}.
   */
  public Map<String, RuntimeException> electionFailures() {
    Map<String, RuntimeException> failures = new TreeMap<>();
    for (Campaign campaign : holder.campaigns) {
      RuntimeException failure = campaign.failure;
      if (failure != null) {
        failures.put(campaign.claim.name(), failure);
      }
    }
    return failures;
  }

  /** Returns the live counts of this client's grants. */
  public Statistics statistics() {
    return cluster.statistics;
  }

  /**
   * Deregisters all instances, and then does the same as {@link #close(Duration)} with no grace.
   */
  @Override
  public void close() {
    registry.close();
    shutdown.run(0);
  }

  /**
   * Shuts the client down. Waiters and candidates leave, instances are drained, and leaders are
   * asked to stop. Other work, unless its grant is lost, continues for the grace period, and may
   * take further locks on the thread that has acquired its grant. Then it is asked to stop, through
   * the signals of a loss.
   *
   * <p>Grants are renewed, and calls are served, until the last grant is released. This method
   * returns then, or 2 s after the grace period, and does not wait for the task that calls it. The
   * rest continues on daemon threads; the grants of a process that exits expire after the TTL.
   *
   * <p>A handle that has not been released when this returns is left to expire, with a warning: it
   * is renewed only as long as a task of {@code run} or {@code call} still runs. After {@link
   * #stopWork}, handles stay renewed.
   *
   * <p>Of several calls, the grace period that ends first applies. An interrupt ends it too, unless
   * the caller is a task under a grant.
   */
  public void close(Duration grace) {
    shutdown.run(Arguments.seconds("the grace period", grace));
  }

  /**
   * Drains the instances and leaves the elections for good. Work that other threads are doing now
   * gets the grace period, and is then asked to stop. Locks and calls are served until the client
   * is closed, but a wait ends if its lock is not granted for a further grace period. This is for
   * frameworks that stop work before they destroy any component.
   *
   * <p>While the framework waits for its threads, a thread that goes on taking locks is refused 2 s
   * after a further grace period.
   */
  public void stopWork(Duration grace, BooleanSupplier isAwaitingThreads) {
    markKept();
    shutdown.stopWork(Arguments.seconds("the grace period", grace), isAwaitingThreads);
  }

  /** Exempts this thread's present locks, if any, from {@link #stopWork}. For frameworks. */
  public void markKept() {
    ownAcquisitions().forEach(one -> one.isKept = true);
  }

  /** Declares that this thread's present locks last until the close, and need no grace period. */
  public void markLifelong() {
    List<Acquisition> own = ownAcquisitions();
    own.forEach(one -> one.hasNoGrace = true);
    if (own.isEmpty()) {
      Log.warning("markLifelong has no effect: call it on the thread that has acquired the lock");
    }
  }

  private List<Acquisition> ownAcquisitions() {
    return holder.acquisitions(
        one -> one.isRunning() && one.requester.equals(Thread.currentThread()));
  }

  /** The options of a client. With any TLS option, all endpoints use TLS. */
  public static final class Builder {
    private final String endpoints;
    private long ttl = 15;
    private double timeout = 10;
    private boolean isOrdered;
    private @Nullable Json credentials;
    private @Nullable Path ca;
    private @Nullable Path certificate;
    private @Nullable Path key;
    private @Nullable Supplier<SSLContext> sslContext;
    private Members.Lookup lookup = InetAddress::getAllByName;

    private Builder(String endpoints) {
      this.endpoints = endpoints;
    }

    /** Sets how long grants outlive their last renewal, rounded up to seconds; by default 15 s. */
    public Builder ttl(Duration ttl) {
      this.ttl = Arguments.ttl(ttl);
      return this;
    }

    /** Limits an ordinary call with all its retries; by default to 10 s. */
    public Builder timeout(Duration timeout) {
      this.timeout = Arguments.positiveSeconds("the timeout", timeout);
      return this;
    }

    /** Stays with the first endpoint that responds, instead of moving to a faster member. */
    public Builder orderedEndpoints(boolean isOrdered) {
      this.isOrdered = isOrdered;
      return this;
    }

    public Builder user(String name, String password) {
      credentials =
          Json.of("name", Arguments.name("the user's name", name))
              .with("password", Objects.requireNonNull(password, "password"));
      return this;
    }

    /** Trusts the certificates of a PEM file instead of the JVM's. Changes need no restart. */
    public Builder ca(Path ca) {
      this.ca = Objects.requireNonNull(ca, "ca");
      return this;
    }

    /** Sets the PEM files of a client certificate and its key. Changes need no restart. */
    public Builder certificate(Path certificate, Path key) {
      this.certificate = Objects.requireNonNull(certificate, "certificate");
      this.key = Objects.requireNonNull(key, "key");
      return this;
    }

    /** Uses these TLS settings instead of PEM files. Host names are still verified. */
    public Builder sslContext(SSLContext sslContext) {
      Objects.requireNonNull(sslContext, "sslContext");
      return sslContextFrom(() -> sslContext);
    }

    /** Does the same as {@link #sslContext}, but gets the settings for each new connection. */
    public Builder sslContextFrom(Supplier<SSLContext> source) {
      sslContext = Objects.requireNonNull(source, "source");
      return this;
    }

    Builder lookup(Members.Lookup lookup) {
      this.lookup = lookup;
      return this;
    }

    /** Checks the endpoints and TLS files, and returns the client. Sends nothing. */
    public Tenure build() {
      Supplier<SSLContext> given = sslContext;
      boolean hasFiles = ca != null || certificate != null;
      Arguments.require(
          given == null || !hasFiles, "set either an SSLContext or PEM files, not both");
      List<Endpoint> parsed = Endpoint.parseAll(endpoints, hasFiles || given != null);

      Supplier<SSLContext> tls = given == null ? new TlsFiles(ca, certificate, key) : given;
      if (parsed.stream().anyMatch(Endpoint::isTls)) {
        Objects.requireNonNull(tls.get());
      }
      Transport transport = new Transport(tls, credentials);
      return new Tenure(
          new Cluster(new Members(parsed, lookup), transport, timeout, isOrdered), ttl);
    }
  }
}
