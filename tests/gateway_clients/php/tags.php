<?php
// Usage: php tags.php URL ITEMS STEP..
// Runs steps on Symfony's tag-aware cache, and prints their results as a JSON list.

declare(strict_types=1);

require 'Symfony/Component/Cache/autoload.php';

use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;

$cache = new RedisTagAwareAdapter(RedisTagAwareAdapter::createConnection($argv[1]), 'app');
$keys = array_map(fn (int $index) => "item$index", range(1, (int) $argv[2]));
$items = fn () => iterator_to_array($cache->getItems($keys));

$save = function () use ($cache, $items): bool {
    foreach ($items() as $item) {
        $cache->saveDeferred($item->set('value')->tag('news'));
    }
    return $cache->commit();
};

echo json_encode(array_map(fn (string $step) => match ($step) {
    'save' => $save(),
    'invalidate' => $cache->invalidateTags(['news']),
    'delete' => $cache->deleteItems($keys),
    'count' => count(array_filter($items(), fn ($item) => $item->isHit())),
}, array_slice($argv, 3)));
