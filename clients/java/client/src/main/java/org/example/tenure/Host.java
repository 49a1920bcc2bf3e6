package org.example.tenure;

import java.io.IOException;
import java.net.DatagramSocket;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.NetworkInterface;
import java.net.UnknownHostException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.UUID;

/** The identity and address of this process, for operators and peers. */
final class Host {
  static final String NAME = readName();
  static final long PID = ProcessHandle.current().pid();
  static final Map<String, String> LABELS = Map.of("host", NAME, "pid", Long.toString(PID));

  private Host() {}

  static String newId() {
    return NAME.substring(0, Math.min(NAME.length(), 64))
        + "-"
        + UUID.randomUUID().toString().substring(0, 8);
  }

  /** Returns the local address on the route to a member, or else an address of the host name. */
  static String address(List<Member> members) {
    for (Member member : members) {
      // Connecting a UDP socket sends nothing.
      try (DatagramSocket probe = new DatagramSocket()) {
        probe.connect(new InetSocketAddress(member.address, member.endpoint.port()));
        if (isAdvertisable(probe.getLocalAddress())) {
          return probe.getLocalAddress().getHostAddress();
        }
      } catch (IOException e) {
        Log.debug("no route to " + member.endpoint + ": " + e);
      }
    }

    try {
      return Arrays.stream(InetAddress.getAllByName(NAME))
          .filter(Host::isAdvertisable)
          .map(InetAddress::getHostAddress)
          .findFirst()
          .orElse(NAME);
    } catch (UnknownHostException e) {
      return NAME;
    }
  }

  /**
   * Returns whether a host is an address of this machine, or its name with or without a domain.
   * Other names are not resolved, so that an instance's host does not depend on DNS.
   */
  static boolean isLocal(String host) {
    if (!host.contains(":") && !host.matches("[0-9.]+")) {
      String name = host.toLowerCase(Locale.ROOT) + (host.endsWith(".") ? "" : ".");
      String own = NAME.toLowerCase(Locale.ROOT) + ".";
      return name.equals("localhost.") || name.startsWith(own) || own.startsWith(name);
    }

    try {
      InetAddress address = InetAddress.getAllByName(host)[0];
      return address.isLoopbackAddress()
          || address.isAnyLocalAddress()
          || NetworkInterface.getByInetAddress(address) != null;
    } catch (IOException e) {
      return false;
    }
  }

  private static boolean isAdvertisable(InetAddress address) {
    return !address.isLoopbackAddress()
        && !address.isLinkLocalAddress()
        && !address.isAnyLocalAddress();
  }

  private static String readName() {
    // The JDK's own way needs DNS, which may hang.
    Path file = Path.of("/proc/sys/kernel/hostname");
    try {
      return Files.exists(file)
          ? String.join("", Files.readAllLines(file))
          : InetAddress.getLocalHost().getHostName();
    } catch (IOException e) {
      return "localhost";
    }
  }
}
