package org.example.tenure.spring;

import java.util.List;
import java.util.function.Supplier;
import org.example.tenure.Tenure;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.ReactiveDiscoveryClient;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;

/** The equivalent of {@link TenureDiscoveryClient} for WebFlux. It never blocks a subscriber. */
public final class TenureReactiveDiscoveryClient implements ReactiveDiscoveryClient, AutoCloseable {
  private final TenureDiscoveryClient blocking;

  public TenureReactiveDiscoveryClient(Tenure tenure) {
    blocking = new TenureDiscoveryClient(tenure);
  }

  @Override
  public String description() {
    return blocking.description();
  }

  @Override
  public Flux<ServiceInstance> getInstances(String service) {
    return offload(() -> blocking.getInstances(service));
  }

  @Override
  public Flux<String> getServices() {
    return offload(blocking::getServices);
  }

  @Override
  public Mono<Void> reactiveProbe() {
    return Mono.empty();
  }

  @Override
  public void close() {
    blocking.close();
  }

  private static <T> Flux<T> offload(Supplier<List<T>> call) {
    return Flux.defer(() -> Flux.fromIterable(call.get())).subscribeOn(Schedulers.boundedElastic());
  }
}
