import java.util.concurrent.Semaphore;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;

/** Calls the manual's method for Spring twice, and interrupts the second call halfway. */
@EnableTransactionManagement
public class Ledger {
  static final Semaphore limiter = new Semaphore(1);
  static final JdbcTemplate jdbc =
      new JdbcTemplate(
          new DriverManagerDataSource(
              "jdbc:postgresql://localhost:" + System.getenv("PGPORT") + "/postgres",
              System.getenv("PGUSER"),
              System.getenv("PGPASSWORD")));

  // RECIPE

  public static void main(String[] arguments) throws InterruptedException {
    var context = new AnnotationConfigApplicationContext();
    context.registerBean(JdbcTransactionManager.class, jdbc.getDataSource());
    context.register(Ledger.class);
    context.refresh();

    Ledger ledger = context.getBean(Ledger.class);
    ledger.transfer(1, 10);

    Thread holder = Thread.currentThread();
    Thread interrupter = new Thread(() -> interruptWhenWaiting(holder));
    interrupter.setDaemon(true);
    interrupter.start();
    try {
      ledger.transfer(1, 10);
      throw new AssertionError("the call was not interrupted");
    } catch (InterruptedException expected) {
      context.close();
    }
  }

  private static void interruptWhenWaiting(Thread holder) {
    while (!limiter.hasQueuedThreads()) {
      Thread.yield();
    }
    holder.interrupt();
  }
}
