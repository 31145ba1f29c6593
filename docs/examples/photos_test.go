package photos

import (
	"context"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/s3"
)

func zs3(t *testing.T, method, body string) {
	url := os.Getenv("AWS_ENDPOINT_URL_S3") + "/_zs3/test/" + method
	response, err := http.Post(url, "application/json", strings.NewReader(body))
	if err != nil || response.StatusCode != 200 {
		t.Fatal(method, response, err)
	}
	response.Body.Close()
}

func TestUpload(t *testing.T) {
	ctx := context.Background()
	settings, err := config.LoadDefaultConfig(ctx)
	if err != nil {
		t.Fatal(err)
	}
	client := s3.NewFromConfig(settings)
	cat := &s3.PutObjectInput{Bucket: aws.String("photos"), Key: aws.String("cat.txt")}
	zs3(t, "reset", `{"bucket": "photos"}`)

	zs3(t, "fail", `{"bucket": "photos", "operation": "PutObject", "error": "AccessDenied"}`)
	if _, err = client.PutObject(ctx, cat); err == nil {
		t.Fatal("the first upload should be denied")
	}
	if _, err = client.PutObject(ctx, cat); err != nil {
		t.Fatal(err)
	}
}
