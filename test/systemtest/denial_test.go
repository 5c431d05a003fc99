package systemtest_test

import (
	"errors"
	"testing"

	"github.com/pullonce/pullonce/test/systemtest"
)

func TestIsAccessDenied(t *testing.T) {
	for _, c := range []struct {
		err  error
		want bool
	}{
		{errors.New("Error response from daemon: pull access denied for team/secret"), true},
		{errors.New("Error response from daemon: error from registry: denied\ndenied"), true},
		{errors.New("response status code 401: unauthorized: authentication required"), true},
		{errors.New("POST /v2/team/app/blobs/uploads/: 401 Unauthorized"), true},

		{nil, false},
		{errors.New("failed to authorize: failed to fetch anonymous token: 404 Not Found"), false},
		{errors.New("dial unix /run/docker.sock: connect: permission denied"), false},
		{errors.New("dial tcp 127.0.0.1:5000: connect: connection refused"), false},
	} {
		if got := systemtest.IsAccessDenied(c.err); got != c.want {
			t.Errorf("IsAccessDenied(%v) = %t; want %t", c.err, got, c.want)
		}
	}
}
