# The application with ActiveRecord. See README.md for its input and output.
require "active_record"

# begin pool
ActiveRecord::Base.establish_connection(adapter: "postgresql", pool: 3, checkout_timeout: 35)
# end pool

class Account < ActiveRecord::Base
  has_many :orders
  has_many :payments
end

class Order < ActiveRecord::Base
  has_many :items
end

class Item < ActiveRecord::Base
end

class Payment < ActiveRecord::Base
end

def handle(kind, request, account_id, pause_ms)
  return Account.find(account_id).writes if kind == "read"
  return Order.insert!({ account_id: account_id, request: request }).first["id"] if kind == "insert"

  Account.transaction do
    account = Account.find(account_id)
    if kind == "order"
      order = account.orders.create!(request: request)
      sleep(pause_ms / 1000.0)
      order.items.create!(request: request)
      order.id
    else
      Account.increment_counter(:balance, account_id)
      sleep(pause_ms / 1000.0)
      account.payments.create!(request: request, balance: account.balance)
      account.balance
    end
  end
end

Thread.abort_on_exception = true
$stdout.sync = true
$stdin.each_line do |line|
  Thread.new(*line.split) do |kind, *numbers|
    value = ActiveRecord::Base.connection_pool.with_connection { handle(kind, *numbers.map(&:to_i)) }
    $stdout.write("#{numbers.first} ok #{value}\n")
  rescue ActiveRecord::ActiveRecordError, PG::Error => error
    $stdout.write("#{numbers.first} error #{error.class}: #{error.message.split.join(' ')}\n")
  end
end
