import static org.junit.jupiter.api.Assertions.*;

import java.net.URI;
import java.net.http.*;
import org.junit.jupiter.api.Test;
import software.amazon.awssdk.core.sync.RequestBody;
import software.amazon.awssdk.services.s3.S3Client;
import software.amazon.awssdk.services.s3.model.*;

class PhotosTest {
    static final URI ENDPOINT = URI.create(System.getenv("AWS_ENDPOINT_URL_S3"));
    final S3Client s3 = S3Client.builder().endpointOverride(ENDPOINT).build();

    static void zs3(String method, String body) throws Exception {
        var request = HttpRequest.newBuilder(ENDPOINT.resolve("/_zs3/test/" + method))
            .POST(HttpRequest.BodyPublishers.ofString(body)).build();
        var response = HttpClient.newHttpClient().send(request, HttpResponse.BodyHandlers.ofString());
        assertEquals(200, response.statusCode(), response.body());
    }

    @Test
    void anArchivedPhotoIsRestored() throws Exception {
        zs3("reset", "");
        var cat = PutObjectRequest.builder().bucket("photos").key("cat.txt").storageClass("GLACIER").build();
        zs3("fail", "{\"operation\": \"PutObject\", \"error\": \"AccessDenied\"}");
        assertThrows(S3Exception.class, () -> s3.putObject(cat, RequestBody.fromString("meow")));
        s3.putObject(cat, RequestBody.fromString("meow"));

        s3.restoreObject(r -> r.bucket("photos").key("cat.txt").restoreRequest(restore -> restore.days(1)));
        zs3("advance", "{\"hours\": 5}");
        assertEquals("meow", s3.getObjectAsBytes(r -> r.bucket("photos").key("cat.txt")).asUtf8String());
    }
}
