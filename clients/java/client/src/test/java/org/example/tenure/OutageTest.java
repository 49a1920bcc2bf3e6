package org.example.tenure;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Duration;
import java.util.Map;
import org.junit.jupiter.api.Test;

/** Outages at the start of a registration, and behind a proxy. */
class OutageTest extends ClientTestBase {
  @Test
  void registrationOutlastsAnOutageAtItsStart() throws Exception {
    try (var server = fixtures.server();
        Tenure client = Tenure.builder(server.endpoints()).timeout(Duration.ofSeconds(1)).build()) {
      server.stop();
      Registration registration = client.service(name).port(80).register();
      assertInstanceOf(UnavailableException.class, registration.failure().orElseThrow());

      server.start();
      Fixtures.eventually(() -> registration.failure().isEmpty());
      assertEquals(1, server.connect().resolve(name).all().size());
    }
  }

  @Test
  void jsonPageWithStatus200IsNotAResponse() throws Exception {
    try (var proxy = new FakeMember();
        Tenure client = fixtures.client(Tenure.builder(proxy.endpoint()))) {
      client.kv().put("k", "");
      for (String field : new String[] {"status", "result", "header"}) {
        proxy.script.add(new FakeMember.Reply(200, Map.of(), "{\"" + field + "\":\"ok\"}"));
        assertThrows(OutcomeUnknownException.class, () -> client.kv().put("k", ""), field);
      }
    }
  }

  @Test
  void pageIsAnOutageOnceTheClusterHasBeenReached() throws Exception {
    try (var proxy = new FakeMember();
        Tenure client = fixtures.client(Tenure.builder(proxy.endpoint()))) {
      client.kv().put("k", "");
      for (Json vector : Fixtures.vectors("retries.json", "proxy_pages_after_contact")) {
        proxy.script.add(new FakeMember.Reply((int) vector.number("status"), Map.of(), "a page"));
        Class<? extends TenureException> expected =
            vector.text("retry").equals("never")
                ? RefusedException.class
                : OutcomeUnknownException.class;
        assertThrows(expected, () -> client.kv().put("k", ""), vector.toString());
      }
    }
  }
}
