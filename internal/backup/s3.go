package backup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/md5"
	"crypto/sha256"
	"crypto/tls"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/cenkalti/backoff/v7"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	listPage       = 1000            // the most keys that S3 returns at once
	requestTimeout = 2 * time.Minute // of one attempt with its body; no third one begins later
	requestTries   = 10
	firstBackoff   = 200 * time.Millisecond // grows by half: about 15 s over all attempts
)

// s3Store keeps objects below a prefix of a bucket.
type s3Store struct {
	client  *minio.Core
	bucket  string
	prefix  string // empty, or ends in a slash
	backoff time.Duration
	// retries admits few repeated requests at once. On a slow link, a wide window's requests would all time out again.
	retries *semaphore.Weighted
}

func openS3(t Target) (*s3Store, error) {
	keys, err := loadAccessKeys(t.CredentialsFile)
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{
		Proxy:                 http.ProxyFromEnvironment,
		TLSClientConfig:       &tls.Config{MinVersion: tls.VersionTLS12},
		DialContext:           (&net.Dialer{Timeout: 10 * time.Second}).DialContext,
		TLSHandshakeTimeout:   15 * time.Second,
		ResponseHeaderTimeout: time.Minute,
		MaxIdleConnsPerHost:   2 * maxWindow,
		IdleConnTimeout:       30 * time.Second,
		DisableCompression:    true,
	}
	if t.CAFile != "" {
		if transport.TLSClientConfig.RootCAs, err = loadCAs(t.CAFile); err != nil {
			return nil, err
		}
	}
	return newS3(t, keys, transport)
}

func newS3(t Target, keys accessKeys, transport http.RoundTripper) (*s3Store, error) {
	bucket, prefix, err := parseS3URL(t.URL)
	if err != nil {
		return nil, err
	}
	endpoint, err := parseEndpoint(cmp.Or(t.endpoint(), "https://s3.amazonaws.com"))
	if err != nil {
		return nil, err
	}
	lookup := map[string]minio.BucketLookupType{pathAddressing: minio.BucketLookupPath, virtualAddressing: minio.BucketLookupDNS}
	client, err := minio.NewCore(endpoint.Host, &minio.Options{
		Creds:        credentials.NewStaticV4(keys.id, keys.secret, keys.token),
		Secure:       endpoint.Scheme == "https",
		Region:       t.region(),
		BucketLookup: lookup[t.Addressing],
		Transport:    answerChecker{transport},
		MaxRetries:   1, // the client's own retries do not cover a response that breaks off
	})
	if err != nil {
		return nil, fmt.Errorf("%w: S3 endpoint: %v", block.ErrInvalid, err)
	}
	// By default the client replaces an Amazon endpoint by another, which a proxy may not allow.
	client.SetS3EnableDualstack(t.endpoint() == "" || strings.Contains(endpoint.Host, ".dualstack."))
	return &s3Store{client: client, bucket: bucket, prefix: prefix, backoff: firstBackoff, retries: semaphore.NewWeighted(defaultWorkers)}, nil
}

// do repeats a request, with exponential backoff, while its error may be temporary.
func (s *s3Store) do(ctx context.Context, verb, key string, request func(context.Context) error) error {
	delays := backoff.NewExponentialBackOff()
	delays.InitialInterval = s.backoff
	what := fmt.Sprintf("%s s3://%s/%s%s", verb, s.bucket, s.prefix, key)
	for try, began := 1, time.Now(); ctx.Err() == nil; try++ {
		err := s.attempt(ctx, try > 1, request)
		if err == nil || isDamage(err) {
			return err
		}
		remedy, sentinel := classifyS3(err)
		switch {
		case ctx.Err() != nil:
		case errors.Is(sentinel, block.ErrUnavailable) && try < requestTries && (try == 1 || time.Since(began) < requestTimeout):
			wait.Sleep(ctx, delays.NextBackOff())
		case try == 1 && minio.ToErrorResponse(err).Region != "": // the client may have learned it now
		default:
			return fmt.Errorf("%w: %s: %s; %s", sentinel, what, strings.TrimSuffix(err.Error(), "."), remedy)
		}
	}
	return fmt.Errorf("%s: %w", what, ctx.Err())
}

func (s *s3Store) attempt(ctx context.Context, repeated bool, request func(context.Context) error) error {
	if repeated {
		if err := s.retries.Acquire(ctx, 1); err != nil {
			return err
		}
		defer s.retries.Release(1)
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return request(ctx)
}

func (s *s3Store) get(ctx context.Context, key string, limit int) (data []byte, err error) {
	err = s.do(ctx, "reading", key, func(ctx context.Context) error {
		body, info, _, err := s.client.GetObject(ctx, s.bucket, s.prefix+key, minio.GetObjectOptions{})
		switch code := minio.ToErrorResponse(err).Code; {
		case code == minio.NoSuchKey:
			return missing(key)
		case code == "InvalidObjectState":
			return damaged(key, "is in an archive tier")
		case err != nil:
			return err
		}
		defer body.Close()
		buffer := bytes.NewBuffer(make([]byte, 0, min(max(info.Size, 0), int64(limit))+bytes.MinRead))
		if _, err := buffer.ReadFrom(io.LimitReader(body, int64(limit)+1)); err != nil {
			return err
		}
		if data = buffer.Bytes(); len(data) > limit {
			return oversized(key)
		}
		return nil
	})
	return data, err
}

// upload sends an object in one request. The server checks it against the signed SHA-256. A
// bucket with Object Lock demands the MD5 as well.
func (s *s3Store) upload(ctx context.Context, key string, data []byte, options minio.PutObjectOptions) error {
	sum, weak := sha256.Sum256(data), md5.Sum(data)
	options.DisableContentSha256 = true // turns off the streaming signature only
	_, err := s.client.PutObject(ctx, s.bucket, s.prefix+key, bytes.NewReader(data), int64(len(data)),
		base64.StdEncoding.EncodeToString(weak[:]), hex.EncodeToString(sum[:]), options)
	return err
}

func (s *s3Store) put(ctx context.Context, key string, data []byte) error {
	return s.do(ctx, "writing", key, func(ctx context.Context) error {
		return s.upload(ctx, key, data, minio.PutObjectOptions{})
	})
}

func (s *s3Store) putNew(ctx context.Context, key string, data []byte) error {
	return s.do(ctx, "writing", key, func(ctx context.Context) error {
		var options minio.PutObjectOptions
		options.SetMatchETagExcept("*")
		err := s.upload(ctx, key, data, options)
		switch response := minio.ToErrorResponse(err); {
		case response.StatusCode == http.StatusPreconditionFailed:
			return nil
		case response.StatusCode == http.StatusNotImplemented, response.Code == minio.NotImplemented:
			// The server has no conditional writes.
			return s.upload(ctx, key, data, minio.PutObjectOptions{})
		}
		return err
	})
}

func (s *s3Store) remove(ctx context.Context, key string) error {
	return s.do(ctx, "deleting", key, func(ctx context.Context) error {
		err := s.client.RemoveObject(ctx, s.bucket, s.prefix+key, minio.RemoveObjectOptions{})
		if minio.ToErrorResponse(err).Code == minio.NoSuchKey {
			return nil
		}
		return err
	})
}

func (s *s3Store) list(ctx context.Context, prefix string) iter.Seq2[object, error] {
	return func(yield func(object, error) bool) {
		for after := ""; ; {
			page, err := s.page(ctx, prefix, after)
			if err != nil {
				yield(object{}, err)
				return
			}
			for _, o := range page {
				if !yield(o, nil) {
					return
				}
			}
			if len(page) < listPage {
				return
			}
			after = s.prefix + page[len(page)-1].key
		}
	}
}

// page returns the objects that follow a key: listPage of them, unless there are no more.
func (s *s3Store) page(ctx context.Context, prefix, after string) (page []object, err error) {
	err = s.do(ctx, "listing", prefix, func(ctx context.Context) error {
		page = page[:0]
		options := minio.ListObjectsOptions{Prefix: s.prefix + prefix, StartAfter: after, Recursive: true}
		for info := range s.client.ListObjectsIter(ctx, s.bucket, options) {
			if info.Err != nil {
				return info.Err
			}
			archived := info.StorageClass == "GLACIER" || info.StorageClass == "DEEP_ARCHIVE"
			page = append(page, object{key: strings.TrimPrefix(info.Key, s.prefix), size: info.Size, version: info.ETag, doubtful: archived})
			if len(page) == listPage {
				break
			}
		}
		return ctx.Err() // the client ends a canceled listing as if it were complete
	})
	return page, err
}
