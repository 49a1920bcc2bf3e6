import org.example.tenure.Tenure;

/** The Java application of endings.py. It returns at the end of its input, or fails at "crash". */
public final class Application {
  private static void work() {
    if ("crash".equals(IO.readln())) {
      throw new IllegalStateException("a bug");
    }
  }

  public static void main(String[] arguments) throws InterruptedException {
    String name = arguments[2];
    String id = arguments[3];
    try (Tenure db = Tenure.connect(arguments[0])) {
      if (arguments[1].equals("election")) {
        db.election(name)
            .id(id)
            .run(
                "",
                term -> {
                  work();
                  Thread.currentThread().interrupt();
                });
      } else {
        db.service(name).id(id).host("10.0.0.1").port(80).run(instance -> work());
      }
    }
  }
}
