package org.example.tenure;

import java.net.Inet6Address;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.jspecify.annotations.Nullable;

/** All addresses of all endpoints, and the one in use. Names are resolved in the background. */
final class Members {
  /** A source of addresses, such as DNS. */
  interface Lookup {
    InetAddress[] resolve(String host) throws UnknownHostException;
  }

  /** While a hung leader is replaced, the errors of the others must not lead back to it. */
  private static final double SKIP_SILENT_SECONDS = 2;

  final List<Endpoint> endpoints;
  private final Lookup lookup;
  private final Map<Endpoint, List<Member>> resolved = new HashMap<>();
  private final Set<Endpoint> resolving = new HashSet<>();

  /** The values of {@code resolved}, in the order of the endpoints. */
  private volatile List<Member> all = List.of();

  private volatile @Nullable Member current;
  private volatile boolean isClosed;

  Members(List<Endpoint> endpoints, Lookup lookup) {
    this.endpoints = endpoints;
    this.lookup = lookup;
  }

  Member current(Limit limit) {
    Member member = current;
    if (member != null) {
      return member;
    }

    // The first endpoint is preferred, unless its lookup is slow.
    resolveAll();
    limit.atMost(0.2).poll(() -> !isResolving(endpoints.subList(0, 1)));
    limit.poll(() -> !isResolving(endpoints));
    return chooseFirst();
  }

  boolean isCurrent(Member member) {
    return member.equals(current);
  }

  /** Moves on from a member that has failed, unless another call has done so. */
  synchronized void leave(Member member) {
    List<Member> others = new ArrayList<>(all());
    Collections.rotate(others, -(others.indexOf(member) + 1));
    others.remove(member);

    double now = Clock.now();
    others.sort(Comparator.comparing(other -> now - other.silentAt < SKIP_SILENT_SECONDS));
    leave(member, others.isEmpty() ? member : others.getFirst());
  }

  /** Moves on from a silent member, and lets its open attempts know. */
  synchronized void leaveSilent(Member member, Member next) {
    leave(member, next);
    member.silentAt = Clock.now();
  }

  private void leave(Member member, Member next) {
    member.disconnect();
    if (isCurrent(member)) {
      member.failedAt = Clock.now();
      move(member, next);
      resolveAll();
    }
  }

  /** Sends later calls and the streams elsewhere, unless the client has already moved. */
  synchronized void move(Member from, Member to) {
    if (isCurrent(from)) {
      to.successes.set(0);
      current = to;
    }
  }

  List<Member> except(Member member) {
    return all().stream().filter(other -> !other.equals(member)).toList();
  }

  List<Member> all() {
    return all;
  }

  /** Returns the addresses of an endpoint, after waiting for its first lookup. */
  List<Member> awaitAddresses(Endpoint endpoint, Limit limit) {
    limit.poll(() -> !isResolving(List.of(endpoint)));
    return all().stream().filter(member -> member.endpoint.equals(endpoint)).toList();
  }

  /** Returns the number of addresses. Of a name with both IP versions, only one version counts. */
  synchronized long countServers() {
    return endpoints.stream().mapToLong(this::countServersOf).sum();
  }

  /** Returns whether these are all addresses of each endpoint, in one IP version at least. */
  synchronized boolean isCoveredBy(Set<Member> members) {
    return endpoints.stream()
        .allMatch(endpoint ->
            members.stream().filter(one -> one.endpoint.equals(endpoint)).count()
                >= countServersOf(endpoint));
  }

  private synchronized long countServersOf(Endpoint endpoint) {
    List<Member> members = resolved.getOrDefault(endpoint, List.of());
    long ipv6 = members.stream().filter(one -> one.address instanceof Inet6Address).count();
    return Math.max(1, Math.max(ipv6, members.size() - ipv6));
  }

  boolean isClosed() {
    return isClosed;
  }

  synchronized void close() {
    isClosed = true;
    all().forEach(Member::retire);
  }

  private synchronized boolean isResolving(List<Endpoint> wanted) {
    return !Collections.disjoint(resolving, wanted)
        && Collections.disjoint(resolved.keySet(), wanted);
  }

  private synchronized Member chooseFirst() {
    if (resolved.isEmpty()) {
      throw new Fault(Fault.Kind.ELSEWHERE, false, "cannot resolve " + endpoints);
    }
    if (current == null) {
      current = all().getFirst();
    }
    return current;
  }

  private synchronized void resolveAll() {
    for (Endpoint endpoint : endpoints) {
      boolean isFixed = resolved.containsKey(endpoint) && endpoint.isAddress();
      if (!isFixed && resolving.add(endpoint)) {
        Threads.start(() -> resolve(endpoint));
      }
    }
  }

  private void resolve(Endpoint endpoint) {
    List<InetAddress> addresses = List.of();
    try {
      addresses = List.of(lookup.resolve(endpoint.host()));
    } catch (UnknownHostException e) {
      Log.debug("cannot resolve " + endpoint + ": " + e);
    } finally {
      update(endpoint, new LinkedHashSet<>(addresses));
    }
  }

  private synchronized void update(Endpoint endpoint, Set<InetAddress> addresses) {
    resolving.remove(endpoint);
    if (addresses.isEmpty() || isClosed) {
      return;
    }

    // Known addresses keep their order, so that a round reaches each although DNS shuffles them.
    List<Member> members = new ArrayList<>();
    for (Member member : resolved.getOrDefault(endpoint, List.of())) {
      if (addresses.remove(member.address)) {
        members.add(member);
      } else {
        member.retire();
      }
    }
    addresses.forEach(address -> members.add(new Member(endpoint, address)));
    resolved.put(endpoint, members);
    all =
        endpoints.stream().flatMap(one -> resolved.getOrDefault(one, List.of()).stream()).toList();
  }
}
