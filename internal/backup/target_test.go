package backup

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestTargetValidation(t *testing.T) {
	for _, target := range []Target{
		{URL: "backups"},
		{URL: "/mnt/a b", KeyFile: "key"},
		{URL: "s3://bucket"},
		{URL: "s3://bucket/a/b.c/", Endpoint: "s3.example:9000", Region: "eu-west-1", CAFile: "ca"},
		{URL: "s3://bucket/", Endpoint: "http://[::1]:9000/"},
	} {
		testkit.Check(t, target.Validate())
	}
	for _, target := range []Target{
		{},
		{URL: "bucket/prefix", Endpoint: "s3.example"},
		{URL: "s3:/bucket"},
		{URL: "s3://"},
		{URL: "s3://bucket/../a"},
		{URL: "s3://bucket//a"},
		{URL: "s3://id:SECRET@bucket"},
		{URL: "s3://id:SEC/RET@bucket"},
		{URL: "s3://bucket?key=SECRET"},
		{URL: "https://id:SECRET@s3.example/bucket"},
		{URL: "s3://bucket", Endpoint: "https://id:SECRET@s3.example"},
		{URL: "s3://bucket", Endpoint: "https://s3.example/bucket"},
		{URL: "s3://bucket", Endpoint: "ftp://s3.example"},
		{URL: "s3://bucket", Endpoint: "http://s3.example", CAFile: "ca"},
		{URL: "s3://bucket", Region: "eu west"},
	} {
		err := target.Validate()
		if expectError(t, err, block.ErrInvalid); strings.Contains(err.Error()+target.String(), "SEC") {
			t.Errorf("%s: %v reveals a secret", target, err)
		}
	}
}

func TestCredentials(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "other")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "")
	t.Setenv("AWS_SESSION_TOKEN", "token")
	_, err := loadAccessKeys("")
	expectError(t, err, block.ErrInvalid, "AWS_SECRET_ACCESS_KEY")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "hidden")
	if keys, err := loadAccessKeys(""); err != nil || keys != (accessKeys{"other", "hidden", "token"}) {
		t.Errorf("the environment gave %q, %v", keys, err)
	}
	for _, text := range []string{
		"[work]\naws_access_key_id = x\n[default]\n# comment\nregion = r\naws_access_key_id = id\naws_secret_access_key = SEC/RET=\n",
		"\ufeff[default]\r\naws_access_key_id=id\r\naws_secret_access_key=SEC/RET=",
		"AWS_ACCESS_KEY_ID=\"id\"\nAWS_SECRET_ACCESS_KEY='SEC/RET='\n",
	} {
		if keys, err := loadAccessKeys(writeFile(t, text)); err != nil || keys != (accessKeys{id: "id", secret: "SEC/RET="}) {
			t.Errorf("%q gave %q, %v", text, keys, err)
		}
	}
	for _, text := range []string{
		"", "id:SECRET", "[work]\naws_access_key_id = id\naws_secret_access_key = SECRET",
		"aws_access_key_id = id\naws_secret_access_key = SECRET # mine",
		"aws_access_key_id = id\naws_secret_access_key = SECRET\naws_secret_access_key = SECRET2",
	} {
		_, err := loadAccessKeys(writeFile(t, text))
		if expectError(t, err, block.ErrInvalid, "credentials file"); strings.Contains(err.Error(), "SECRET") {
			t.Errorf("%v reveals a secret", err)
		}
	}
}

func TestKeyFile(t *testing.T) {
	for _, text := range []string{testSecret, testSecret + "\n", "\ufeff" + testSecret + "\r\n\r\n"} {
		if secret, err := loadSecret(writeFile(t, text)); err != nil || string(secret) != testSecret {
			t.Errorf("%q gave %q, %v", text, secret, err)
		}
	}
	// An empty key file must not mean "no encryption".
	for _, name := range []string{writeFile(t, ""), writeFile(t, "short\n"), t.TempDir(), t.TempDir() + "/absent"} {
		_, err := OpenOrCreate(t.Context(), Target{URL: t.TempDir(), Init: true, KeyFile: name})
		expectError(t, err, block.ErrInvalid, "key file")
	}
}
