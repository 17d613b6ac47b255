package feast

import (
	"context"
	"errors"
	"fmt"

	"github.com/redis/go-redis/v9"
)

// filledKey, followed by a project's name, is the key in which jobs/platform/feast/materialize.py notes its progress.
// The registry cannot tell whether a store is filled: it records materializations, but not where they went.
const filledKey = "rxvision:materialized:"

// DescribeFill describes whether the online store of a feature_store.yaml is filled. It also reports whether the store
// is known to lack values. It can check only Redis.
func DescribeFill(ctx context.Context, file string) (text string, lacking bool) {
	s, err := readSettings(file)
	if err != nil {
		return fmt.Sprintf("%s cannot be read: %v", file, err), false
	}
	state, lacking, err := readFill(ctx, s)
	if err != nil {
		state = "cannot be checked: " + err.Error()
	}
	return fmt.Sprintf("the online store of project %s %s", s.Project, state), lacking
}

func readFill(ctx context.Context, s *settings) (state string, lacking bool, err error) {
	if s.Online.Type != "redis" {
		return "", false, errors.New("the server's --feature-store names no Redis")
	}
	store, err := openRedis(s, DefaultTimeout)
	if err != nil {
		return "", false, err
	}
	defer store.close()

	client := store.(*redisStore).client
	switch progress, err := client.Get(ctx, filledKey+s.Project).Result(); {
	case progress == "complete":
		return "is filled", false, nil
	case err == nil:
		return "is partly filled", true, nil
	case !errors.Is(err, redis.Nil):
		return "", false, err
	}
	keys, err := client.DBSize(ctx).Result()
	if err == nil && keys == 0 {
		return "is empty", true, nil
	}
	return fmt.Sprintf("has %d keys, but no record of a complete materialization", keys), false, err
}
