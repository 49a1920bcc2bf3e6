package org.example.tenure;

import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Optional;
import java.util.random.RandomGenerator;

/** The instances of a service that receive traffic. Weight 0 counts only if all have it. */
final class Receivers {
  final List<Instance> instances;

  /** The running total of the weights. */
  private final long[] sums;

  Receivers(Collection<Instance> routable) {
    List<Instance> weighted = routable.stream().filter(instance -> instance.weight() > 0).toList();
    instances = weighted.isEmpty() ? List.copyOf(routable) : weighted;

    sums = new long[instances.size()];
    long sum = 0;
    for (int index = 0; index < sums.length; index++) {
      sum += Math.max(instances.get(index).weight(), 1);
      sums[index] = sum;
    }
  }

  Optional<Instance> pick(RandomGenerator random) {
    if (instances.isEmpty()) {
      return Optional.empty();
    }

    int found = Arrays.binarySearch(sums, random.nextLong(sums[sums.length - 1]) + 1);
    return Optional.of(instances.get(found < 0 ? -found - 1 : found));
  }
}
