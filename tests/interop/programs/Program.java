import java.util.List;
import java.util.Scanner;

/** A program that never polls. ../README.md describes its commands. */
final class Program {
    private Program() {}

    public static void main(String[] endpoints) {
        var client = new Client(List.of(endpoints), "test", "program");
        var words = new Scanner(System.in);
        while (words.hasNext()) {
            if (words.hasNext("exit")) return;
            System.out.println(run(client, words.next(), words.next(), words.nextInt()));
        }
        client.close();
    }

    private static String run(Client client, String verb, String to, int count) {
        try {
            for (int number = 0; number < count; number++) {
                switch (verb) {
                    case "call" -> client.call(to, number);
                    case "publish" -> client.publish(to, number);
                    case "cast" -> client.cast(to, number);
                    default -> client.flush();
                }
            }
            return "ok";
        } catch (Failure failure) {
            return "failed";
        }
    }
}
