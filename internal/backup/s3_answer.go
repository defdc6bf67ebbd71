package backup

import (
	"bytes"
	"crypto/tls"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"

	"github.com/minio/minio-go/v7"

	"github.com/gabion-storage/gabion/internal/block"
)

// answerStart is how much of an answer tells whether it comes from S3.
const answerStart = 1024

// answerChecker fails a request whose answer is not S3's, such as a gateway's maintenance page. The
// client would take it for an empty listing, a missing object, or a completed write.
type answerChecker struct{ next http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (c answerChecker) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := c.next.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	start, err := io.ReadAll(io.LimitReader(response.Body, answerStart))
	if err == nil && !fromS3(request, response, start) {
		err = fmt.Errorf("the answer (HTTP status %d) is not that of an S3 service", response.StatusCode)
	}
	if err != nil {
		return nil, errors.Join(err, response.Body.Close())
	}
	response.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(start), response.Body), response.Body}
	return response, nil
}

// pagePattern matches no object of a repository, and hardly a damaged one.
var pagePattern = regexp.MustCompile(`(?i)^\x{feff}?\s*<(!doctype|!--|\?xml|html|head|body|error)`)

// fromS3 judges an answer that claims a success or an absence. Any other fails the request anyway.
func fromS3(request *http.Request, response *http.Response, start []byte) bool {
	switch query := request.URL.Query(); {
	case response.StatusCode == http.StatusNotFound:
		return rootElement(start) == "Error" && bytes.Contains(start, []byte("<Code>"))
	case response.StatusCode >= http.StatusMultipleChoices:
		return true
	case request.Method == http.MethodPut:
		return len(bytes.TrimSpace(start)) == 0 && response.Header.Get("ETag") != ""
	case request.Method == http.MethodDelete:
		return response.StatusCode == http.StatusNoContent
	case query.Has("list-type"):
		return strings.HasPrefix(rootElement(start), "ListBucket") // some servers add "V2"
	case query.Has("location"):
		return strings.Contains(rootElement(start), "Location") || bytes.Contains(start, []byte("<LocationConstraint"))
	}
	return response.StatusCode == http.StatusOK && !pagePattern.Match(start)
}

// rootElement returns the name of the first element of an XML text, or "".
func rootElement(text []byte) string {
	for decoder := xml.NewDecoder(bytes.NewReader(text)); ; {
		token, err := decoder.RawToken()
		if err != nil {
			return ""
		}
		if element, ok := token.(xml.StartElement); ok {
			return element.Name.Local
		}
	}
}

func classifyS3(err error) (remedy string, sentinel error) {
	if _, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return "check the endpoint and the CA file", block.ErrPermission
	}
	if errors.Is(err, http.ErrSchemeMismatch) {
		return "check whether the endpoint uses http or https", block.ErrInvalid
	}
	response := minio.ToErrorResponse(err)
	switch status := response.StatusCode; {
	case response.Code == minio.NoSuchBucket:
		return "create the bucket, or check its name", block.ErrPrecondition
	case status == http.StatusInsufficientStorage, strings.Contains(response.Code, "QuotaExceeded"),
		strings.Contains(response.Message, "storage cap exceeded"): // Ceph and Backblaze say 403
		return "delete backups, or give the bucket more space", block.ErrNoSpace
	case status == http.StatusUnauthorized, status == http.StatusForbidden, strings.Contains(response.Code, "Token"):
		return "check the credentials, the bucket's policy and this machine's clock", block.ErrPermission
	case status < 300, status >= 500, status == http.StatusRequestTimeout, status == http.StatusConflict,
		status == http.StatusTooManyRequests, response.Code == "RequestTimeout", response.Code == "IncompleteBody",
		response.Code == "XAmzContentSHA256Mismatch", response.Code == "BadDigest":
		return "check the endpoint, and try again", block.ErrUnavailable
	case response.Region != "":
		return fmt.Sprintf("check the endpoint, the region (the server names %.64q) and the bucket's settings", response.Region), block.ErrPrecondition
	}
	return "check the endpoint, the region, the addressing and the bucket's settings", block.ErrPrecondition
}
