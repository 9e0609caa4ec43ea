<?php
// The application with PDO. Like a worker of PHP-FPM, it handles one request at a time.
// See README.md for its input and output.

const INSERT_ORDER = 'INSERT INTO orders (account_id, request) VALUES (?, ?)';

function execute(PDO $pdo, string $sql, int ...$values): PDOStatement
{
    $statement = $pdo->prepare($sql);
    $statement->execute($values);
    return $statement;
}

function handle(string $kind, int $request, int $account, int $pauseMs): int
{
    // begin pool
    $pdo = new PDO('pgsql:', options: [PDO::ATTR_PERSISTENT => true, PDO::ATTR_TIMEOUT => 35]);
    // end pool
    if ($kind === 'read') {
        return execute($pdo, 'SELECT writes FROM accounts WHERE id = ?', $account)->fetchColumn();
    }
    if ($kind === 'insert') {
        execute($pdo, INSERT_ORDER, $account, $request);
        usleep($pauseMs * 1000);
        return $pdo->lastInsertId();
    }
    $pdo->beginTransaction(); // after an error, PDO rolls back when the object is destroyed
    $value = execute($pdo, 'SELECT balance FROM accounts WHERE id = ?', $account)->fetchColumn();
    if ($kind === 'order') {
        execute($pdo, INSERT_ORDER, $account, $request);
        $value = $pdo->lastInsertId('orders_id_seq');
        usleep($pauseMs * 1000);
        execute($pdo, 'INSERT INTO items (order_id, request) VALUES (?, ?)', $value, $request);
    } else {
        execute($pdo, 'UPDATE accounts SET balance = balance + 1 WHERE id = ?', $account);
        usleep($pauseMs * 1000);
        execute($pdo, 'INSERT INTO payments VALUES (?, ?, ?)', $account, $request, $value);
    }
    $pdo->commit();
    return $value;
}

function respond(string $kind, int $request, int $account, int $pauseMs): string
{
    try {
        return "$request ok " . handle($kind, $request, $account, $pauseMs);
    } catch (PDOException $error) {
        return "$request error " . preg_replace('/\s+/', ' ', $error->getMessage());
    }
}

while ($words = fscanf(STDIN, '%s %d %d %d')) {
    echo respond(...$words) . "\n";
}
