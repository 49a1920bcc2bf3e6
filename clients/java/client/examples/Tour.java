import java.time.Duration;
import org.example.tenure.Held;
import org.example.tenure.Job;
import org.example.tenure.Service;
import org.example.tenure.Tenure;

/** Uses each recipe once. Run it with {@code java -cp JAR Tour.java [ENDPOINTS]}. */
public final class Tour {
  public static void main(String[] arguments) throws InterruptedException {
    String endpoints = arguments.length > 0 ? arguments[0] : "127.0.0.1:2379";
    Tenure db = Tenure.connect(endpoints);

    // The write is refused once another client may hold the lock.
    db.lock("jobs/nightly").run(held -> held.kv().put("jobs/nightly/step", "7"));

    try (Held permit = db.semaphore("exports", 8).acquire(Duration.ofSeconds(30))) {
      System.out.println("exporting with token " + permit.token());
    }

    Job report = db.lock("jobs/report").oncePer(Duration.ofHours(1));
    report.run((held, run) -> System.out.println("report for " + run.slot()));

    try (Held term = db.election("scheduler").lead("10.0.0.7:8080")) {
      System.out.println("leading for at least " + term.remaining());
    }

    // The instance is registered while the task runs. An exception records it as failed.
    Service web = db.service("web").host("10.0.0.7").port(8080);
    web.run(instance -> db.resolve("web").pick().ifPresent(System.out::println));

    db.close(Duration.ofSeconds(20));
  }
}
