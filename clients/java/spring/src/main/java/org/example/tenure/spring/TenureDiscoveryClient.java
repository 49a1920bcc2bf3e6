package org.example.tenure.spring;

import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import org.example.tenure.Instance;
import org.example.tenure.Resolver;
import org.example.tenure.Tenure;
import org.springframework.cloud.client.DefaultServiceInstance;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;

/** Spring Cloud's view of the registry. */
public final class TenureDiscoveryClient implements DiscoveryClient, AutoCloseable {
  /** Each watch has a connection, and a gateway may look up any name that its callers send. */
  private static final int EMPTY_SERVICES_MAX = 32;

  private final Tenure tenure;

  /** The watched services, least recently used first. */
  private final Map<String, Resolver> resolvers = new LinkedHashMap<>(16, 0.75f, true);

  private boolean isClosed;

  public TenureDiscoveryClient(Tenure tenure) {
    this.tenure = Objects.requireNonNull(tenure, "tenure");
  }

  @Override
  public String description() {
    return "Tenure";
  }

  /**
   * Returns the instances that have a port and receive traffic. Only the first call for a service
   * waits for the cluster; during an outage, later ones return the last known state.
   */
  @Override
  public List<ServiceInstance> getInstances(String service) {
    return watched(service).orElseGet(() -> keep(service, tenure.resolve(service))).stream()
        .filter(instance -> instance.port() > 0)
        .map(TenureDiscoveryClient::convert)
        .toList();
  }

  @Override
  public List<String> getServices() {
    return tenure.services();
  }

  /** Passes, as lookups outlast an outage. The indicator {@code tenure} shows the connection. */
  @Override
  public void probe() {}

  /** Ends all watches. Tasks that outlast this can still look up services, but none is kept. */
  @Override
  public synchronized void close() {
    isClosed = true;
    resolvers.values().forEach(Resolver::close);
    resolvers.clear();
  }

  private synchronized Optional<List<Instance>> watched(String service) {
    return Optional.ofNullable(resolvers.get(service)).map(Resolver::all);
  }

  private synchronized List<Instance> keep(String service, Resolver resolver) {
    List<Instance> instances = resolver.all();
    if (isClosed || resolvers.putIfAbsent(service, resolver) != null) {
      resolver.close();
    }

    List<Resolver> empty = resolvers.values().stream().filter(one -> one.all().isEmpty()).toList();
    List<Resolver> surplus = empty.subList(0, Math.max(empty.size() - EMPTY_SERVICES_MAX, 0));
    resolvers.values().removeAll(surplus);
    surplus.forEach(Resolver::close);
    return instances;
  }

  private static ServiceInstance convert(Instance instance) {
    Map<String, String> metadata = new HashMap<>(instance.labels());
    metadata.put("weight", Integer.toString(instance.weight()));
    if (!instance.zone().isEmpty()) {
      metadata.put("zone", instance.zone());
    }
    if (!instance.version().isEmpty()) {
      metadata.put("version", instance.version());
    }

    return new DefaultServiceInstance(
        instance.id(),
        instance.service(),
        LocalInstance.uriHost(instance.host()),
        instance.port(),
        instance.protocol().equals("https"),
        metadata);
  }
}
