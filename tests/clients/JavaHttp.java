import java.io.FileInputStream;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** Java's own HTTP client, which Spring AI and LangChain4j can use. `tests/clients/run java`. */
public class JavaHttp {
    static final String KEY = System.getenv("IZAR_KEY");
    static final int MIB = 1 << 20;
    static URI chat;

    /** Takes the address of a controller, and the file of its CA. */
    public static void main(String[] arguments) throws Exception {
        chat = URI.create(arguments[0] + "/v1/chat/completions");
        SSLContext tls = trusting(arguments[1]);
        for (var version : HttpClient.Version.values()) {
            var client = HttpClient.newBuilder().sslContext(tls).version(version).build();
            check(version + " answers", 200, List.of(send(client, request(KEY, 0, 1))));
            check(version + " expects 100", 200, List.of(send(client, request(KEY, MIB, 1).expectContinue(true))));
            check(version + " wrong key while sending", 401, List.of(send(client, request("wrong", 20 * MIB, 1))));
            check(version + " too large while sending", 413, List.of(send(client, request(KEY, 80 * MIB, 1))));
            var many = IntStream.range(0, 200).mapToObj(at -> send(client, request(KEY, 0, 8).expectContinue(at % 9 == 0)));
            check(version + " 200 at once", 200, many.toList());
        }
        System.exit(0);
    }

    static SSLContext trusting(String file) throws Exception {
        var store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null);
        try (var pem = new FileInputStream(file)) {
            store.setCertificateEntry("izar", CertificateFactory.getInstance("X.509").generateCertificate(pem));
        }
        var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        factory.init(store);
        var tls = SSLContext.getInstance("TLS");
        tls.init(null, factory.getTrustManagers(), null);
        return tls;
    }

    static HttpRequest.Builder request(String key, int blanks, int tokens) {
        String body = """
            {"model": "%s", "max_tokens": %d, "messages": [{"role": "user", "content": "Tell a story."}]}%s
            """.formatted(System.getenv("IZAR_MODEL"), tokens, " ".repeat(blanks));
        return HttpRequest.newBuilder(chat).header("Authorization", "Bearer " + key).POST(HttpRequest.BodyPublishers.ofString(body));
    }

    /** The status, or why there is none. */
    static CompletableFuture<String> send(HttpClient client, HttpRequest.Builder request) {
        return client.sendAsync(request.build(), HttpResponse.BodyHandlers.ofString())
            .orTimeout(5, TimeUnit.MINUTES)
            .handle((response, error) -> error == null ? outcome(response) : error.toString());
    }

    /** No test expects a server error, so its body is kept for the report. */
    static String outcome(HttpResponse<String> response) {
        return response.statusCode() + (response.statusCode() < 500 ? "" : " " + response.body());
    }

    static void check(String name, int status, List<CompletableFuture<String>> answers) {
        var seen = answers.stream().map(CompletableFuture::join).distinct().toList();
        System.out.println(seen.equals(List.of(String.valueOf(status))) ? "ok " + name : "not ok " + name + ": " + seen);
    }
}
